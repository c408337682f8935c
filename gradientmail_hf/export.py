"""``gradientmail export URL DIR --hf [CONFIG_DIR]``: writes a run's merged model for ``from_pretrained``.

``CONFIG_DIR`` is a directory like those that ``save_pretrained`` writes. Its ``config.json`` describes the model.
Tokenizer and other small files are copied. Parameters that the run doesn't train are taken from the weights in
``CONFIG_DIR``; without weights there, the run must have all parameters. If ``CONFIG_DIR`` has an
``adapter_config.json``, the run trains adapters, and PEFT can load the result. Without ``CONFIG_DIR``, the files
that the run holds take its place.
"""

import json
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final, cast

import torch
import transformers
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor

from gradientmail_core import ConfigurationError, GradientMailError, SchemaMismatch
from gradientmail_core.plugin import CommittedModel

_ADAPTER_CONFIG: Final = "adapter_config.json"
_ADAPTER_WEIGHTS: Final = "adapter_model.safetensors"
_TRAINABLE_TOKENS: Final = "trainable_tokens_delta"
_NO_ADAPTER: Final = "The run trains {}, which isn't part of an adapter."
_NO_ADAPTER_ADVICE: Final = "Pass a checkpoint of this run, or a directory with the config.json of the whole model."
_WEIGHT_SUFFIXES: Final = (".safetensors", ".bin", ".index.json", ".pt", ".pth", ".gguf")
_CONFIG_ADVICE: Final = "Pass a directory that the model was saved to, such as a checkpoint."
_TRAINING_STATE_FILES: Final = ("gradientmail.json", "trainer_state.json")
_MAX_SHOWN_DIFFERENCES: Final = 20


def export(model: CommittedModel, folder: Path, config: Path | None = None) -> None:
    """Write a run's merged ``model`` to ``folder``, so that ``from_pretrained`` of transformers or PEFT can load it.

    Args:
        model: The parameters that were downloaded from the run.
        folder: The directory to write.
        config: A directory like those of ``save_pretrained``, which describes the model or its adapter. None uses the
            configuration files that the run holds.

    Raises:
        ConfigurationError: A directory can't be read or written.
        SchemaMismatch: The run trains a different model.
    """
    if config is None:
        _export_with_own_files(model, folder)
        return
    if not config.is_dir():
        raise ConfigurationError(f"There is no directory {config}.", "Pass one that contains a config.json.")
    tensors = {name: torch.from_numpy(values) for name, values in model.tensors.items()}
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if (config / _ADAPTER_CONFIG).is_file():
            _write_adapters(tensors, folder, config)
        else:
            for name, values in model.buffers.items():
                tensors[name.removeprefix(f"{model.attribute}.")] = torch.from_numpy(values)
            _build_model(tensors, config).save_pretrained(folder)
        _copy_other_files(config, folder)
    except (OSError, ValueError, AttributeError, SafetensorError) as error:
        if isinstance(error, GradientMailError):
            raise
        raise ConfigurationError(
            f"The export with {config} to {folder} failed: {error}", "Check the files in the first directory."
        ) from error


def _export_with_own_files(model: CommittedModel, folder: Path) -> None:
    """Write ``model`` to ``folder`` with the configuration files that the run itself holds.

    Raises :class:`ConfigurationError` for any failure.
    """
    assert model.files is not None, "they are downloaded with the model"
    prefix = model.files.prefix
    tensors = {
        name.removeprefix(prefix): torch.from_numpy(values)
        for name, values in model.tensors.items()
        if name.startswith(prefix)
    }
    try:
        with tempfile.TemporaryDirectory() as temporary:
            config = Path(temporary)
            for name, content in model.files.files.items():
                (config / name).write_text(json.dumps(content, indent=2), encoding="utf-8")
            folder.mkdir(parents=True, exist_ok=True)
            if _ADAPTER_CONFIG in model.files.files:
                _write_adapters(tensors, folder, config)
            else:
                _check_model_is_whole(tensors, config)
                _build_model(tensors, config).save_pretrained(folder)
            for name in model.files.files.keys() - {"config.json"}:
                shutil.copyfile(config / name, folder / name)
    except Exception as error:  # the files come from the store, and transformers raises all kinds of errors
        cause = error.cause if isinstance(error, GradientMailError) else f"{error!r}."
        raise ConfigurationError(
            f"The export to {folder} with the run's own configuration failed: {cause}",
            "Pass --hf FOLDER, with a folder that your script's model was saved to, trained or not.",
        ) from error


def _check_model_is_whole(tensors: Mapping[str, Tensor], config: Path) -> None:
    """Raise :class:`SchemaMismatch` unless ``config`` names a model of transformers with exactly the run's tensors.

    The model is built on the meta device, so its weights need no memory.
    """
    settings = transformers.AutoConfig.from_pretrained(str(config), trust_remote_code=False)
    name = settings.architectures[0]
    model_class = getattr(transformers, name, None)
    if not (isinstance(model_class, type) and issubclass(model_class, transformers.PreTrainedModel)):
        raise SchemaMismatch(f"{name[:80]!r} is no model of transformers, and a run keeps no code.")
    with torch.device("meta"):
        model = model_class(settings)
    state = model.state_dict(keep_vars=True)
    trained = {id(state[name]) for name in tensors if name in state}
    missing = [name for name, value in state.items() if id(value) not in trained and value.is_floating_point()]
    if missing:
        raise SchemaMismatch(f"The run lacks the tensors that it doesn't train, such as {missing[0]}.")
    _check_parameters(model, tensors, False, settings)


def _write_adapters(tensors: Mapping[str, Tensor], folder: Path, config: Path) -> None:
    """Write the run's tensors to ``adapter_model.safetensors`` in ``folder``, under the names that PEFT expects.

    The names come from such a file in the directory ``config``, or else are derived from those in the run.
    """
    if (config / _ADAPTER_WEIGHTS).is_file():
        named = _replace_saved(tensors, load_file(config / _ADAPTER_WEIGHTS))
    else:
        _check_names_suffice(tensors, config)
        named = {_peft_name(name): values for name, values in tensors.items()}
    save_file(named, folder / _ADAPTER_WEIGHTS, {"format": "pt"})


def _check_names_suffice(tensors: Mapping[str, Tensor], config: Path) -> None:
    """Raise an error if PEFT's adapter file can't be derived from the names of the run's tensors alone.

    Raises:
        SchemaMismatch: The run trains a tensor that isn't part of an adapter.
        ConfigurationError: The adapters may train tied weights.
    """
    others = [name for name in tensors if ".default" not in name or ".prompt_encoder" in _peft_name(name)]
    if others:
        raise SchemaMismatch(_NO_ADAPTER.format(others[0]), _NO_ADAPTER_ADVICE)
    settings = json.loads((config / _ADAPTER_CONFIG).read_text(encoding="utf-8"))
    has_head_tokens = any("head." in name and _TRAINABLE_TOKENS in name for name in tensors)
    if has_head_tokens or settings.get("ensure_weight_tying"):
        raise ConfigurationError(
            f"The adapters may train tied weights, whose names only a saved {_ADAPTER_WEIGHTS} can tell.",
            _CONFIG_ADVICE,
        )


def _replace_saved(tensors: Mapping[str, Tensor], saved: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors of an adapter file that PEFT has ``saved``, with the run's values in place of the old ones.

    A saved tensor that the run lacks gets the new values of the one it is tied to. If it is frozen, it stays.

    Raises:
        SchemaMismatch: A tensor of the run isn't in the file, or has another shape there.
    """
    keys = {key.replace(".base_layer.", "."): key for key in saved} | {key: key for key in saved}
    named: dict[str, Tensor] = {}
    for name, values in tensors.items():
        wanted = _peft_name(name)
        key = keys.get(wanted) or keys.get(wanted.replace("base_model.model.", "base_model.", 1))  # prompts
        if key is None and _TRAINABLE_TOKENS in name:  # the run knows tied ones by the head, and PEFT by the embedding
            key = next((key for key in saved if _TRAINABLE_TOKENS in key and key not in map(_peft_name, tensors)), None)
        if key is None:
            raise SchemaMismatch(_NO_ADAPTER.format(name), _NO_ADAPTER_ADVICE)
        if saved[key].shape != values.shape:
            raise SchemaMismatch(
                f"{name} has the shape {tuple(values.shape)} in the run, and {tuple(saved[key].shape)} in the adapter.",
                "Pass a checkpoint of this run.",
            )
        named[key] = values

    others = {}
    for key in saved.keys() - named.keys():
        twins = (other for other in named if ".base_layer." not in key and _is_tied(saved[key], saved[other]))
        twin = next(twins, None)
        others[key] = saved[key] if twin is None else _copy_for_tied(named[twin], saved[twin], saved[key])
    return named | others


def _is_tied(tensor: Tensor, other: Tensor) -> bool:
    """Return whether two saved matrices are tied weights: not all zeros, and equal or each other's transpose.

    The adapter of a head is the transposed adapter of its embedding.
    """
    return tensor.ndim == 2 and bool(tensor.any()) and (torch.equal(tensor, other) or torch.equal(tensor.T, other))


def _copy_for_tied(values: Tensor, saved: Tensor, twin: Tensor) -> Tensor:
    """Return a copy of a tensor's new ``values`` for the tensor that is tied to it, transposed if necessary.

    ``saved`` and ``twin`` are the old values of the two. If these differ, one is the transpose of the other.
    """
    return (values if torch.equal(saved, twin) else values.T).clone(memory_format=torch.contiguous_format)


def _peft_name(name: str) -> str:
    """Return the name under which PEFT saves a parameter: with its prefix, and without the adapter name ``default``."""
    if name == "prompt_encoder.default.embedding.weight":
        return "prompt_embeddings"
    bare = name.replace(".modules_to_save.default", "").replace(".default", "")
    if bare.endswith(".lora_magnitude_vector.weight"):
        bare = bare.removesuffix(".weight")
    return f"base_model.model.{bare}"


def _build_model(tensors: Mapping[str, Tensor], config: Path) -> transformers.PreTrainedModel:
    """Return the model that the directory ``config`` describes, with the run's parameters loaded into it.

    Other parameters come from the weights in that directory. If the configuration names no architecture, this is a
    causal language model.
    """
    has_weights = any(path.name.endswith(_WEIGHT_SUFFIXES) for path in config.iterdir())
    settings = transformers.AutoConfig.from_pretrained(str(config))
    model_class = getattr(transformers, (settings.architectures or ["AutoModelForCausalLM"])[0])
    if not settings.architectures and type(settings) not in transformers.AutoModelForCausalLM._model_mapping:
        raise ConfigurationError(f"The config.json in {config} names no architecture.", _CONFIG_ADVICE)

    if has_weights:
        model = model_class.from_pretrained(str(config))
    else:
        model = getattr(model_class, "from_config", model_class)(settings)
    _check_parameters(model, tensors, has_weights, settings)
    with torch.no_grad():
        model.load_state_dict(dict(tensors), strict=False)
    model.tie_weights()
    return cast(transformers.PreTrainedModel, model)


def _check_parameters(
    model: transformers.PreTrainedModel,
    tensors: Mapping[str, Tensor],
    has_weights: bool,
    settings: transformers.PretrainedConfig,
) -> None:
    """Raise :class:`SchemaMismatch` if the run has a tensor that ``model`` lacks, or has in another shape.

    Unless the model ``has_weights`` from a file, the run must also have all its parameters. ``settings`` only chooses
    the advice in the message.
    """
    named = dict(model.named_parameters(remove_duplicate=False))
    expected = {name: tuple(value.shape) for name, value in (dict(model.named_buffers()) | named).items()}
    differences = [
        f"{name}: {tuple(values.shape)} in the run, {expected.get(name, 'missing')} in the configured model"
        for name, values in sorted(tensors.items())
        if expected.get(name) != tuple(values.shape)
    ]
    trained = {id(named[name]) for name in tensors if name in named}
    if not has_weights:
        differences += [
            f"{name}: missing in the run" for name, value in sorted(named.items()) if id(value) not in trained
        ]
    if differences:
        raise SchemaMismatch(
            "The run trains a different model than the configured one:\n  "
            + "\n  ".join(differences[:_MAX_SHOWN_DIFFERENCES])
            + "\n",
            "Pass the configuration of the run's model. If part of the model is frozen, its weights must be there, too."
            if settings.architectures
            else f"The config.json names no architecture, so a causal language model was assumed. {_CONFIG_ADVICE}",
        )


def _copy_other_files(config: Path, folder: Path) -> None:
    """Copy the tokenizer, the generation settings and the like from ``config`` to ``folder``.

    Weights, files with the state of a training, and files that ``folder`` already has are left out.
    """
    for path in config.iterdir():
        is_excluded = (
            path.name.endswith(_WEIGHT_SUFFIXES) or path.name in _TRAINING_STATE_FILES or (folder / path.name).exists()
        )
        if path.is_file() and not is_excluded:
            shutil.copyfile(path, folder / path.name)
