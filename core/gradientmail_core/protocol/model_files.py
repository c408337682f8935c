"""The JSON files that ``save_pretrained`` writes beside the weights. The creator of a run stores them for exports."""

import json
import re
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from gradientmail_core.protocol.description_record import DESCRIPTIONS

MAX_MODEL_FILES_BYTES: Final = 128 << 20
"""Before compression. The largest tokenizers have about a quarter of it."""
VOCABULARY: Final = "tokenizer.json"
TOKENIZER_FILES: Final = (VOCABULARY, "tokenizer_config.json", "special_tokens_map.json")
FILE_NAMES: Final = (
    "config.json",
    "adapter_config.json",
    "generation_config.json",
    "preprocessor_config.json",
    "processor_config.json",
    "video_preprocessor_config.json",
    *TOKENIZER_FILES,
)

_UNSAFE: Final = re.compile(
    # Loaders import, download or run what these name.
    r"^_|^auto_map|^custom_(pipelines|generate)$|^megatron_|(attn|experts)_implementation|^quantization_config$"
    r"|remote_code|chat_template"
    # These name other files.
    r"|_files?$|^(transformers_weights|init_inputs)$"
)
_TABLES: Final = (VOCABULARY, "label2id", "alpha_pattern", "rank_pattern")
"""Their keys are data."""


@dataclass(frozen=True, slots=True)
class ModelFiles:
    """The ``files`` by name. In the run, the names of the model's tensors begin with ``prefix``."""

    files: Mapping[str, Mapping[str, Any]]
    prefix: str = ""
    had_chat_template: bool = False

    def encode(self) -> bytes:
        """Return the stored form."""
        fields = {"files": _select(self.files), "prefix": self.prefix, "had_chat_template": self.had_chat_template}
        return zlib.compress(json.dumps(fields, separators=(",", ":")).encode(), level=1)  # the run waits for it


def model_files_key(run: str) -> str:
    """Return the key of the files of the run with this id."""
    return f"{DESCRIPTIONS}{run}.files"


def parse_model_files(body: bytes) -> ModelFiles | None:
    """Return the known files in ``body``, without settings that name code; None if that is something else."""
    try:
        match json.loads(zlib.decompressobj().decompress(body, MAX_MODEL_FILES_BYTES)):
            case {"files": dict(files), "prefix": str(prefix), "had_chat_template": bool(had_template)}:
                return ModelFiles(_select(files), prefix, had_template)
    except (zlib.error, ValueError, RecursionError):
        pass
    return None


def _select(files: Mapping[str, object]) -> Any:
    return _drop_unsafe({name: files[name] for name in FILE_NAMES if isinstance(files.get(name), dict)})


def _drop_unsafe(value: object) -> object:
    if isinstance(value, list):
        return [_drop_unsafe(item) for item in value]
    if not isinstance(value, dict):
        return value
    names = [name for name in value if not _UNSAFE.search(name)]
    return {name: value[name] if name in _TABLES else _drop_unsafe(value[name]) for name in names}
