"""``gradientmail export URL TARGET``: writes a run's merged model to a file or a folder.

The tensors have their names in the module that created the run, so its ``load_state_dict`` accepts the file. Frozen
parameters aren't included, and of tied weights only one.

The core imports no training framework, so ``gradientmail_hf`` writes the folder for ``--hf``. It registers its function
as the entry point ``hf`` of the group ``gradientmail.exports``.

Special cases (Exports):

* ``--step 500`` may give a slightly earlier or later merge than the one that was evaluated at step 500. If the store
  has lost the newest merge, you get an earlier one.
* ``--hf`` leaves out settings that name code, such as ``auto_map``. It needs a folder if a model without an adapter has
  frozen weights or unmerged buffers, or if an adapter trains tied weights, biases or a prompt encoder. Any checkpoint
  works as that folder.
* LoRA, rsLoRA and DoRA are converted between PEFT and mlx-lm, also with ranks that vary by layer. Adapters that change
  the base model, as with ``modules_to_save`` or PiSSA, aren't.
* A run keeps a model at each of your save intervals, or else after each fifth of the job. It keeps the newest
  ``save_total_limit`` of them, or else four, with 4 to 12 bytes for each trained parameter.
* A fork keeps the secret and the order of the data, but no evaluations or invitations.
"""

import json
import os
from collections.abc import Callable
from dataclasses import replace
from importlib.metadata import entry_points
from pathlib import Path
from typing import Annotated, Final, Literal, TypeAlias

import numpy as np
from cyclopts import Parameter
from numpy.typing import DTypeLike, NDArray
from safetensors.numpy import save

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.model_files import VOCABULARY, ModelFiles
from gradientmail_core.session.admin.download import CommittedModel, download_model
from gradientmail_core.tensors.codec_float import BF16
from gradientmail_core.tools.cli.adapter_folder import (
    CONFIG,
    MLX_WEIGHTS,
    PEFT_WEIGHTS,
    AdapterFolder,
    make_mlx_folder,
    make_peft_folder,
)
from gradientmail_core.tools.cli.project_run import find_project_run
from gradientmail_core.tools.cli.shared_options import Index, ProjectUrl, dtype_among, parse_file
from gradientmail_core.tools.console import console

WriteFolder: TypeAlias = Callable[[CommittedModel, Path, Path | None], None]
"""Writes a model to a folder. The last argument is a folder with its ``config.json``, or None to use the run's."""

ENTRY_POINT_GROUP: Final = "gradientmail.exports"
DTYPES: Final[dict[str, DTypeLike]] = {"F32": np.float32, "F16": np.float16, "BF16": np.uint16}
"""NumPy has no bfloat16, so integers hold its bits."""
HEADER_LENGTH_BYTES: Final = 8
"""A safetensors file begins with the length of its JSON header, in this many bytes."""


def export_model(
    url: ProjectUrl = None,
    target: str | None = None,
    /,
    *,
    hf: Annotated[list[Path] | None, Parameter(metavar="[CONFIG_DIR]", consume_multiple=(0, 1))] = None,
    peft: bool = False,
    mlx: bool = False,
    dtype: Annotated[Literal["F32", "F16", "BF16"], dtype_among(*DTYPES)] = "F32",
    step: Index | None = None,
    best: bool = False,
) -> None:
    """Write the merged model to a file.

    Writes a safetensors file, or a folder for `from_pretrained`, PEFT or mlx-lm. Works also while the run trains.
    In your project, you can leave out the URL.

    Example: `gradientmail export s3://my-bucket/run-1 model.safetensors`

    Args:
        target: The file to write, or the folder with `--hf`, `--peft` or `--mlx`.
        hf: Write a folder for `from_pretrained`, with the configuration in the run. Or name a CONFIG_DIR that contains
            the model's `config.json`, such as a checkpoint.
        peft: Write a LoRA adapter for PEFT, also if mlx-lm has trained it.
        mlx: Write a folder for mlx-lm's `--adapter-path`, also if PyTorch has trained it.
        dtype: Precision of the file, without `--hf`.
        step: Write the kept model of this step instead of the newest one. `gradientmail status` lists them.
        best: Write the model with the best evaluation.
    """
    url, target = _complete_arguments(url, target)
    folder_flag_count = [hf is not None, peft, mlx].count(True)
    if folder_flag_count > 1:
        raise ConfigurationError("--hf, --peft and --mlx write different folders.", "Pass only one of them.")
    path = Path(os.path.abspath(target)) if folder_flag_count else parse_file(target)
    if not path.parent.is_dir():
        raise ConfigurationError(f"There is no directory {path.parent}.", "Create it first.")

    if peft or mlx:
        model = download_model(url, step=step, best=best, with_description=True, as_stored=True)
        _write_adapter(make_peft_folder(model) if peft else make_mlx_folder(model), model, path, DTYPES[dtype])
    elif hf is None:
        model = download_model(url, step=step, best=best)
        write_safetensors(model, path, DTYPES[dtype])
    else:
        write_folder = find_folder_writer("hf")
        # --hf without a value gives an empty list. The configuration then comes from the run.
        model = download_model(url, step=step, best=best, with_files=not hf, as_stored=True)
        write_folder(model, path, hf[-1] if hf else None)
        if model.files is not None:
            _report_missing_files(model.files)
        if dtype != "F32":
            console.print("--dtype has no effect with --hf.")

    parameter_count = sum(tensor.size for tensor in model.tensors.values())
    of_job = "" if model.job_steps is None else f" of {model.job_steps}"
    console.print(
        f"Wrote run {model.run[:8]} at step {model.step}{of_job} to {target}: {len(model.tensors)} tensors, "
        f"{parameter_count:,} parameters."
    )
    if step is not None:
        console.print("An evaluation of this step may have scored another merge. --best gives scored weights.")


def _complete_arguments(first: str | None, second: str | None) -> tuple[str, str]:
    """Return the run's URL and the target. A single argument is the target, and the run is then the project's.

    Raises:
        ConfigurationError: If the target is missing, or the project has no run.
    """
    if first is not None and second is not None:
        return first, second
    # A single URL or directory may be the mailbox, which must not get the model's files.
    if first is None or "://" in first or os.path.isdir(os.path.expanduser(first)):
        raise ConfigurationError(
            "The file or folder to write is missing.", "Name a new one, or both the run's URL and an existing one."
        )
    run = find_project_run()
    console.print(f"Reading {run.origin}: {run.url.partition('?')[0]}")
    return run.url, first


def _write_adapter(adapter: AdapterFolder, model: CommittedModel, folder: Path, dtype: DTypeLike) -> None:
    """Write an adapter's weights and configuration to ``folder``. Prints a note if the base model is quantized.

    Raises:
        ConfigurationError: If the folder can't be written, or holds an adapter of the other library (PEFT or mlx-lm).
    """
    other_weights = MLX_WEIGHTS if adapter.weights_file == PEFT_WEIGHTS else PEFT_WEIGHTS
    if (folder / other_weights).exists():
        raise ConfigurationError(
            f"{folder} holds an adapter of the other library, whose {CONFIG} would be lost.", "Use another folder."
        )
    try:
        folder.mkdir(exist_ok=True)
        write_safetensors(
            replace(model, tensors=adapter.tensors, attribute=None, buffers={}), folder / adapter.weights_file, dtype
        )
        (folder / CONFIG).write_text(json.dumps(adapter.config, indent=2), encoding="utf-8")
    except OSError as error:
        raise ConfigurationError(f"{folder} can't be written: {error.strerror}.", "Use another folder.") from error
    if model.description is not None and model.description.is_quantized:
        console.print("The run's base model is quantized. On another quantization, the adapter gives another loss.")


def _report_missing_files(stored: ModelFiles) -> None:
    """Print a note if the exported folder lacks the tokenizer or its chat template."""
    if VOCABULARY not in stored.files:
        console.print("The run has no tokenizer. If the model needs one, load it as your script does.")
    elif stored.had_chat_template:
        console.print("A run keeps no code, so the tokenizer lacks its chat template. Copy chat_template.jinja to it.")


def write_safetensors(model: CommittedModel, path: Path, dtype: DTypeLike = np.float32) -> None:
    """Write a model's tensors to a safetensors file, atomically, with the run's id and step as metadata.

    Args:
        dtype: One of the values of ``DTYPES``. ``np.uint16`` stands for bfloat16.

    Raises:
        ConfigurationError: If the file can't be written.
    """
    prefix = f"{model.attribute}." if model.attribute is not None else ""
    arrays: dict[str, NDArray[np.generic]] = {
        prefix + name: _cast(tensor, dtype) for name, tensor in model.tensors.items()
    }
    body = save(
        {**model.buffers, **arrays},
        {"format": "pt", "gradientmail_run": model.run, "gradientmail_step": str(model.step)},
    )
    if dtype == DTYPES["BF16"]:
        body = _declare_bfloat16(body)
    partial = path.with_name(f"{path.name}.{os.getpid()}.part")  # renamed at the end: no partial file is ever visible
    try:
        partial.write_bytes(body)
        partial.replace(path)
    except OSError as error:
        partial.unlink(missing_ok=True)
        raise ConfigurationError(f"{path} can't be written: {error.strerror}.", "Use another file.") from error


def _cast(tensor: NDArray[np.float32], dtype: DTypeLike) -> NDArray[np.generic]:
    """Cast a tensor to ``dtype``. For ``np.uint16``, return the bits of its bfloat16 values."""
    if dtype != DTYPES["BF16"]:
        return tensor.astype(dtype, copy=False)
    bits = np.empty(tensor.size, np.uint16)
    BF16().encode(tensor.ravel(), [bits.view(np.uint8)])
    return bits.reshape(tensor.shape)


def _declare_bfloat16(body: bytes) -> bytes:
    """Return the bytes of a safetensors file with its U16 tensors marked as BF16. The data is unchanged."""
    header_end = HEADER_LENGTH_BYTES + int.from_bytes(body[:HEADER_LENGTH_BYTES], "little")
    entries = {
        name: entry | {"dtype": "BF16"} if entry.get("dtype") == "U16" else entry
        for name, entry in json.loads(body[HEADER_LENGTH_BYTES:header_end]).items()
    }
    header = json.dumps(entries).encode()
    header += b" " * (-len(header) % 8)  # the data starts at a multiple of 8 bytes
    return len(header).to_bytes(HEADER_LENGTH_BYTES, "little") + header + memoryview(body)[header_end:]


def find_folder_writer(name: str) -> WriteFolder:
    """Load the function that a plugin has registered for the export format ``name``, such as ``"hf"``.

    Raises:
        ConfigurationError: If no package provides it, or a library that it needs isn't installed.
    """
    for entry in entry_points(group=ENTRY_POINT_GROUP, name=name):
        try:
            function: WriteFolder = entry.load()
        except ModuleNotFoundError as error:
            raise ConfigurationError(
                f"--{name} needs {error.name}, which is not installed.",
                f"In your clone of GradientMail, run: pip install '.[{name}]'",
            ) from None
        return function
    raise ConfigurationError(f"No installed package provides --{name}.", "Install your clone of GradientMail again.")
