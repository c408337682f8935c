"""Finds a model's number of parameters for ``gradientmail plan``, from its directory, ``config.json`` or name."""

import json
import math
import os
import re
import reprlib
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from typing import Final
from urllib.parse import quote
from urllib.request import urlopen

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.utils.units import parse_count
from gradientmail_core.utils.user_text import MAX_TEXT_BYTES, clean_text, read_saved_text

HUB_URL: Final = "https://huggingface.co"
HUB_SECONDS: Final = 10.0
MAX_HEADER_BYTES: Final = 100_000_000  # the limit of the safetensors format
_SIZE_IN_NAME = re.compile(r"(?:^|[-_/ ])(\d+(?:\.\d+)?[bBmM])(?=$|[-_ ])")
SIZE_LIMITS: Final = {
    r"(\w+_)?(n|num|hidden|encoder|decoder)_layers?": 10_000,
    r"(n|num)_\w*(experts|heads?)": 100_000,
    r"num_labels": 1_000_000,
    r"(\w*intermediate|hidden|vocab)_size|n_(embd|inner|positions)|d_(model|ff)|((head|hidden|encoder_ffn)_)?dim"
    r"|max_position_embeddings": 2**31,
}
"""The largest accepted value of a field in ``config.json``, by a pattern for the field's name.

transformers builds an object for each layer, expert and label, so more would take hours.
"""
_BUFFER_ENDINGS = (".running_mean", ".running_var", ".inv_freq", ".masked_bias")

Config = Mapping[str, object]


@dataclass(frozen=True, slots=True)
class ModelSize:
    """A model's number of parameters, and whether it was counted or guessed."""

    parameters: int
    guessed_from: str = ""
    """The source of a guess, such as ``"the name"``. Empty if the number was counted or given."""
    is_whole_model: bool = True
    """False for saved adapters, and for a number that the user has given."""


def find_model_size(parameters: int | None, model: str | None, config: Path | None) -> ModelSize:
    """Return a model's size from exactly one of the flags ``--parameters``, ``--model`` and ``--config``.

    ``model`` is a local path, or a name. If the name contains no size such as ``1.5B``, its configuration is downloaded
    from the Hugging Face Hub.

    Raises:
        ConfigurationError: If none or several of the flags are given, or no size can be found.
    """
    sources = [value for value in (parameters, model, config) if value is not None]
    if len(sources) != 1:
        cause = "The model size was given twice." if sources else "No model size was given."
        raise ConfigurationError(cause, "Use one of --parameters 1.5B, --model NAME and --config config.json.")
    if parameters is not None:
        return ModelSize(parameters, is_whole_model=False)

    name = clean_text(model or "")
    path = (config or Path(name)).expanduser()
    if config is not None or (name and os.path.exists(path)):
        return count_parameters(path)
    match = _SIZE_IN_NAME.search(name)
    if match and float(match[1][:-1]):  # the number before B or M must not be 0
        return ModelSize(parse_count(match[1]), "the name")
    return _look_up_size(name)


def count_parameters(path: Path) -> ModelSize:
    """Return the size of a model, given its directory or its ``config.json``.

    A directory with a PEFT adapter gives the adapter's size. Otherwise, transformers counts the parameters if it can.
    Saved weights come second, because they may also hold buffers and copies of tied weights. The last resort is a guess
    from the dimensions in the configuration.

    Raises:
        ConfigurationError: If the configuration can't be read, or lacks those dimensions.
    """
    if path.is_dir():
        if adapter_parameters := _count_saved_weights(list(path.glob("adapter_model.safetensors")), {}):
            return ModelSize(adapter_parameters, is_whole_model=False)
        path /= "config.json"
    try:
        config = json.loads(read_saved_text(path), object_hook=_normalize_sizes)
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigurationError(f"{path} is not a model configuration: {error}.", "Pass a config.json.") from None
    config = config if isinstance(config, dict) else {}

    weights = _find_weights(path.parent) if path.name == "config.json" else []
    if count := _count_with_transformers(config) or _count_saved_weights(weights, config):
        return ModelSize(count)
    text_config = config.get("text_config")
    if count := _guess_parameters(text_config if isinstance(text_config, dict) else config):
        return ModelSize(count, "the sizes in config.json")
    raise ConfigurationError(
        f"{path} lacks the hidden size, layers or vocabulary.", "Pass --parameters instead, such as 1.5B."
    )


def _normalize_sizes(fields: dict[str, object]) -> dict[str, object]:
    """Convert the sizes in a JSON object, such as 896.0 and "896", to integers in place, and return the object.

    Raises:
        ValueError: If a size is no whole number, or exceeds its entry in ``SIZE_LIMITS``.
    """
    for name, value in fields.items():
        limit = next((limit for pattern, limit in SIZE_LIMITS.items() if re.fullmatch(pattern, name[:100])), None)
        if limit is None or not isinstance(value, int | float | str) or isinstance(value, bool):
            continue
        if isinstance(value, str) and not re.search("[0-9]", value):  # such as "auto", or the name of a class
            continue
        is_digits = isinstance(value, str) and re.fullmatch(r"\s*[0-9]{1,99}(\.0)?\s*", value)
        number = float(value) if is_digits else value
        if isinstance(number, str) or not number <= limit or number % 1 != 0:
            raise ValueError(f"{name} is {reprlib.repr(value)}, and must be a whole number up to {limit:,}")
        fields[name] = int(number)
    return fields


def _look_up_size(model: str) -> ModelSize:
    """Download the ``config.json`` of a public model from the Hugging Face Hub, and return the model's size.

    Raises:
        ConfigurationError: If the download fails, or the file gives no size.
    """
    url = f"{os.environ.get('HF_ENDPOINT', HUB_URL)}/{quote(model)}/resolve/main/config.json"
    try:
        with urlopen(url, timeout=HUB_SECONDS) as response, tempfile.TemporaryDirectory() as folder:
            config = Path(folder) / "config.json"
            config.write_bytes(response.read(MAX_TEXT_BYTES + 1))
            return count_parameters(config)
    except (OSError, ValueError, HTTPException):
        raise ConfigurationError(
            f"The name {model!r} doesn't contain a size, and none can be read from {url}.",
            "Use --parameters 1.5B or --config config.json instead.",
        ) from None


def _count_with_transformers(config: Config) -> int:
    """Count the parameters of a configuration with transformers. Returns 0 if that is missing or lacks the model."""
    if "model_type" not in config:  # saves the time of the import
        return 0
    try:
        from gradientmail_core.adapters.torch.transformers_size import count_configured_parameters
    except ImportError:
        return 0
    return count_configured_parameters(config)


def _find_weights(folder: Path) -> list[Path]:
    """Return the safetensors files of one complete copy of the model in ``folder``, or none.

    That is ``model.safetensors``, or all of its shards. Variants such as ``model.fp16.safetensors`` are ignored.
    """
    if (whole := folder / "model.safetensors").exists():
        return [whole]
    shards = sorted(folder.glob("model-*-of-*.safetensors"))
    # A shard's name ends in the total, as in model-00001-of-00004.
    is_complete = shards and shards[0].stem.rpartition("-")[2].lstrip("0") == str(len(shards))
    return shards if is_complete else []


def _count_saved_weights(files: list[Path], config: Config) -> int:
    """Count the floating-point parameters in safetensors files from their headers, without buffers and a tied head.

    Returns 0 if the files are damaged, or if ``config`` says that the weights are quantized.
    """
    if "quantization_config" in config or "quantization" in config:
        return 0
    try:
        tensors = {
            name: entry for file in files for name, entry in _read_header(file).items() if name != "__metadata__"
        }
        return sum(
            math.prod(entry["shape"])  # type: ignore[call-overload]  # raises for anything but numbers
            for name, entry in tensors.items()
            if _is_parameter(name, entry, config)
        )
    except (OSError, ValueError, TypeError, KeyError, AttributeError):
        return 0


def _is_parameter(name: str, entry: Config, config: Config) -> bool:
    """Return whether an entry of a safetensors header is a floating-point weight, and no buffer or tied head."""
    if not str(entry["dtype"]).startswith(("F", "BF")) or name.endswith(_BUFFER_ENDINGS):
        return False
    is_causal_mask = name.endswith(".bias") and len(entry["shape"]) > 2  # type: ignore[arg-type]
    is_tied_head = name == "lm_head.weight" and config.get("tie_word_embeddings")
    return not is_causal_mask and not is_tied_head


def _read_header(path: Path) -> dict[str, Config]:
    """Return the JSON header of a safetensors file. Raises :class:`ValueError` if it is invalid or too long."""
    with path.open("rb") as file:
        length = int.from_bytes(file.read(8), "little")
        header: dict[str, Config] = json.loads(file.read(length) if length <= MAX_HEADER_BYTES else b"")
    return header


def _guess_parameters(config: Config) -> int:
    """Estimate the parameters of a typical transformer from the dimensions in its configuration.

    Returns 0 if the hidden size, the number of layers or the vocabulary is missing.
    """
    hidden = _find_positive_integer(config, "hidden_size", "n_embd", "d_model", "dim")
    layers = _find_positive_integer(config, "num_hidden_layers", "n_layer", "n_layers", "num_layers", "encoder_layers")
    vocabulary = _find_positive_integer(config, "vocab_size")
    if not hidden or not layers or not vocabulary:
        return 0

    # Llama and its successors have gated layers, rotary positions and a head of their own. Older models have not.
    activation = str(config.get("hidden_act", "silu"))
    is_old = activation in ("gelu", "relu") or any(name in config for name in ("n_embd", "d_model", "dim"))
    positions = _find_positive_integer(config, "n_positions", "max_position_embeddings") if is_old else 0
    embedding_copies = 1 if config.get("tie_word_embeddings", is_old) else 2
    embeddings = hidden * (vocabulary * embedding_copies + positions)

    heads = _find_positive_integer(config, "num_attention_heads", "n_head") or 1
    key_value_heads = _find_positive_integer(config, "num_key_value_heads") or heads
    head_size = _find_positive_integer(config, "head_dim") or hidden // heads
    attention = hidden * head_size * 2 * (heads + key_value_heads)
    norms = 2 * hidden
    layer = attention + _guess_feed_forward(config, hidden, matrices=2 if is_old else 3) + norms

    # A decoder's layer also has cross-attention.
    decoder_layers = _find_positive_integer(config, "decoder_layers", "num_decoder_layers") or layers
    decoder = decoder_layers * (layer + attention) if config.get("is_encoder_decoder") else 0
    final_norm = hidden
    return embeddings + layers * layer + decoder + final_norm


def _guess_feed_forward(config: Config, hidden: int, matrices: int) -> int:
    """Estimate the parameters of one feed-forward layer, with all its experts and their router.

    Args:
        hidden: The model's hidden size.
        matrices: 3 for a gated layer, and otherwise 2.
    """
    names = ("intermediate_size", "n_inner", "d_ff", "hidden_dim", "encoder_ffn_dim")
    inner = _find_positive_integer(config, *names) or 4 * hidden
    experts = _find_positive_integer(config, "num_local_experts", "num_experts", "n_routed_experts")
    if experts <= 1:
        return matrices * hidden * inner
    expert_inner = _find_positive_integer(config, "moe_intermediate_size") or inner
    return experts * hidden * (matrices * expert_inner + 1)


def _find_positive_integer(config: Config, *names: str) -> int:
    """Return the value of the first of the named fields that is a positive integer, or 0 if none is."""
    values = (config.get(name) for name in names)
    return next((value for value in values if isinstance(value, int) and not isinstance(value, bool) and value > 0), 0)
