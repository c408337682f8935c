"""Finds a token, a password or a private key in a file, and tells corpora that only quote one from other files.

A file that is wrongly withheld stops a host, so each rule asks for more than a word such as "token". The patterns are
our own, because detect-secrets lacks those of Hugging Face and Weights & Biases, and gitleaks is a separate program.

Special cases (Security):

* Corpora aren't searched for keys. These are JSON Lines, Parquet and Arrow files, long tables and lists, long ``.txt``
  files that your code or command names, and data files with 100 others of their kind in one folder.
* Of a file above 2 MB that isn't code or a notebook, only the first and the last megabyte are searched.
"""

import codecs
import json
import mimetypes
import os
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from gradientmail_core.utils.loaded_files import SOURCES

LONG_BYTES: Final = 8000
"""A file must be longer than this to count as a corpus. The longest usual key file, Google's, has 2,400 bytes."""
MANY_SAMPLES: Final = 20
"""A table or a list with more entries than this holds samples."""
MANY_FILES: Final = 100
"""More data files than this with one suffix in one folder are the samples of a dataset."""
END_BYTES: Final = 1 << 20
"""This much is searched at each end of a large file. Checkpoints have tokenizers of 20 MB, which take too long."""

_CODE: Final = (".py", ".pyi", ".ipynb")
_NEVER_SAMPLES: Final = tuple({*SOURCES, *_CODE} - {".json"})
_ALWAYS_SAMPLES: Final = (".jsonl", ".ndjson", ".parquet", ".arrow")
_MEDIA: Final = ("image/", "audio/", "video/")

# Each of these begins with fixed letters, for which Python searches a hundred times faster than for alternatives.
_FORMATS: Final = tuple(
    re.compile(pattern)
    for pattern in (
        rb"hf_(?<![\w-]hf_)[A-Za-z0-9]{30,40}\b",  # Hugging Face
        rb"wandb_v1_\w{30}",
        rb"sk-(?<![\w-]sk-)(?=[\w-]*[A-Za-z0-9]{20})[\w-]{32,}",  # OpenAI, Anthropic and others
        rb"gh(?<!\wgh)[pousr]_[A-Za-z0-9]{36}\b",  # GitHub
        rb"github_pat_\w{40}",
        rb"glpat-[\w-]{20}",  # GitLab
        rb"AKIA(?<![\w/+]AKIA)(?=[A-Z]*\d|.{16}.{0,80}\n?.{0,80}[\w/+]{40})[A-Z0-9]{16}\b",  # AWS, but not a protein
        rb"AIza(?<![\w/+]AIza)[\w-]{35}(?![\w/+])",  # Google
        rb"xox[abprs]-\d[\w-]{20}",  # Slack
        rb"rpa_(?<!\wrpa_)[A-Za-z0-9]{40}",  # RunPod
        rb"PRIVATE KEY(?: BLOCK)?-----(?:\s|\\[rn])+[\w/+]",
        rb"://[\w.-]+:(?=[\w.~+-]*[\d%])[\w%.~+-]{8,}@\w",  # a password in a URL
    )
)
_PLACEHOLDER: Final = re.compile(rb"(?i)x{12}|your|example|change.?me")
_SETTINGS: Final = tuple(
    re.compile(name + rb"""["']?\]?[ \t]*[:=][ \t]*(["']?)([^\s"',;]+)""")
    for name in (
        rb"key(?:(?<=apikey)|(?<=api.key)|(?<=secretkey)|(?<=secret.key)|(?<=accesskey)|(?<=access.key)"
        rb"|(?<=privatekey)|(?<=private.key)|(?<=accountkey)|(?<=account.key)|(?<=login\(key)|-data)",
        rb"secret",
        rb"token",
        rb"passw(?:or)?d",
    )
)
# Neither a number, as in a vocabulary, nor a special token, nor a reference to a variable.
_LITERAL: Final = re.compile(rb"(?!false|passw|\d+$)[a-z\d][^(){}\[\]<>$]{5,}")
# Generated keys have a long run of mixed letters and digits, or the form of a UUID.
_GENERATED: Final = re.compile(
    rb"(?i)(?<![a-z\d])(?=[a-z]*\d[a-z]*\d)(?=\d*[a-z])[a-z\d]{16}|[a-f\d]{8}(-[a-f\d]{4}){3}-"
)
_KEY_WORD: Final = re.compile(r"(?<![a-z])(token|(api)?keys?|secrets?|cred(ential)?s|passw(or)?ds?|auth)(?![a-z])")


def has_key(path: str, content: bytes | None, *, alike: int, is_named: Callable[[str], bool]) -> bool:
    """Return whether a file must stay here because of a key.

    Args:
        content: Its bytes, if they were read already.
        alike: The number of files with its suffix in its folder.
        is_named: Returns whether the project's code or the command has a file's name.
    """
    name = os.path.basename(path)
    is_suspect = _KEY_WORD.search(name.lower()) is not None
    is_medium = mimetypes.types_map.get(os.path.splitext(name)[1].lower(), "").startswith(_MEDIA)
    is_sample = name.endswith(_ALWAYS_SAMPLES) or (alike > MANY_FILES and not name.endswith(_NEVER_SAMPLES))
    if is_medium or (is_sample and not is_suspect):
        return False
    content = _read_searched_part(path) if content is None else content
    return find_key_line(name, content) is not None and (is_suspect or not _is_corpus(path, content, is_named))


def find_key_line(name: str, content: bytes) -> int | None:
    """Return the number of a line with a key in the file of this name; None if there is none."""
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # as PowerShell writes it
        content = content.decode("utf-16", errors="replace").encode()
    if name.endswith(".ipynb"):  # its code stands in JSON's strings
        content = content.replace(b'\\"', b'"').replace(b"\\n", b" ")
    offset = next(_find_keys(name, content.removeprefix(codecs.BOM_UTF8)), None)
    return None if offset is None else content.count(b"\n", 0, offset + 1) + 1


def _find_keys(name: str, content: bytes) -> Iterator[int]:
    """Yield the offsets of keys in a provider's format, and of those that are the value of a setting like ``api_key``.

    If a short file's name suggests a key, a single word or any generated string suffices.
    """
    is_suspect = _KEY_WORD.search(name.lower()) is not None
    for pattern in _FORMATS:
        yield from (key.start() for key in pattern.finditer(content) if is_suspect or not _PLACEHOLDER.search(key[0]))
    if b"\0" in content:
        return

    is_code = name.endswith(_CODE)
    is_short = len(content) <= LONG_BYTES and content.count(b"\n") <= MANY_SAMPLES
    is_word = is_short and re.fullmatch(rb"\s*\w[!-~]{7,}\s*", content)
    if is_suspect and is_short and not is_code and (key := is_word or _GENERATED.search(content)):
        yield key.start()

    text = content.lower()
    for setting in (setting for pattern in _SETTINGS for setting in pattern.finditer(text)):
        quote, value = setting.groups()
        if (is_code and not quote) or _PLACEHOLDER.search(value):
            continue
        is_generated = re.fullmatch(rb"[\w/+=.-]{20,}", value) and _GENERATED.search(value)
        is_password = setting[0].startswith(b"passw") and re.search(rb"[\d!#%&*@]", value)
        if is_generated or ((is_suspect or is_password) and not is_code and _LITERAL.fullmatch(value)):
            yield setting.start()


def _read_searched_part(path: str) -> bytes:
    """Return the part of a file in which keys are sought: nothing of a large binary file, such as a model."""
    with open(path, "rb") as file:
        start = file.read(2 * LONG_BYTES)  # a pickle of the trainer's arguments, with its hub_token, has 6 kB
        if len(start) == 2 * LONG_BYTES and b"\0\0" in start:
            return b""
        size = os.fstat(file.fileno()).st_size
        if size <= 2 * END_BYTES or path.endswith(_NEVER_SAMPLES):
            return start + file.read()
        start += file.read(END_BYTES - len(start))
        file.seek(-END_BYTES, os.SEEK_END)
        return start + file.read()


def _is_corpus(path: str, content: bytes, is_named: Callable[[str], bool]) -> bool:
    """Return whether a file with a key is a collection of samples. Hosts need that, even if a sample quotes a key."""
    if path.endswith((".csv", ".tsv")):
        return content.count(b"\n") > MANY_SAMPLES
    if path.endswith(".txt"):  # it may just as well have notes
        return len(content) > LONG_BYTES and is_named(os.path.basename(path))
    if path.endswith(".json"):
        if len(content) > LONG_BYTES and content.lstrip().startswith(b"["):
            return True
        with suppress(ValueError, RecursionError), open(path, "rb") as file:
            return find_key_line("", json.dumps(_drop_samples(json.load(file))).encode()) is None
    return False


def _drop_samples(value: object) -> object:
    """Return a value of JSON without its long lists."""
    if isinstance(value, dict):
        return {name: _drop_samples(item) for name, item in value.items()}
    if isinstance(value, list):
        return [] if len(value) > MANY_SAMPLES else [_drop_samples(item) for item in value]
    return value
