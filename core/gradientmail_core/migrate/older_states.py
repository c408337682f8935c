"""Reads the remote checkpoints, handovers and loop's objects that were stored up to format 12, as today's.

Such a file has the length of a JSON header (8 bytes, little-endian), that header, and the bytes of each array. It is
recognized by its header, because a run that isn't a job keeps its format while newer nodes write to it. A remote
checkpoint was one such file, cut into parts, and its record has the file's ``size``.
"""

import json
import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

from gradientmail_core.adapters.objects.packed_state import OBJECT, TENSOR_MARK
from gradientmail_core.adapters.plain_values import encode_value
from gradientmail_core.membership.remote_checkpoint_storage import load_checkpoint
from gradientmail_core.membership.run import Host
from gradientmail_core.membership.state_parts import MAX_BYTES
from gradientmail_core.protocol.create_once import bounded_get, get_payload
from gradientmail_core.protocol.records import MAX_RECORD_BYTES, digest
from gradientmail_core.protocol.saved_state import (
    DTYPES,
    Array,
    Packed,
    SavedState,
    decode_state,
    encode_state,
    view_as_bytes,
)
from gradientmail_core.protocol.strict_json import Count, Rejected, Sha256, decode
from gradientmail_core.tensors.payload import LENGTH_BYTES, Body
from gradientmail_core.utils.arithmetic import ceil_div

_OBJECT_ALIGNMENT: Final = 16
"""In the file of an object, each tensor began at a multiple of this."""
_MALFORMED: Final = (ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError)


@dataclass(frozen=True, slots=True)
class _CheckpointRecord:
    run: str
    size: Count
    parts: tuple[Sha256, ...]


def read_state(body: Body, upgrade: Callable[[SavedState], SavedState] = lambda state: state) -> SavedState | Rejected:
    """Parse the file of a saved state in any format. An older one's contents go through ``upgrade``."""
    if not bytes(body[LENGTH_BYTES : LENGTH_BYTES + 16]).startswith(b'{"arrays"'):
        return decode_state(body)
    try:
        header, start = _read_header(body)
        arrays = {}
        for name, dtype, shape in header["arrays"]:
            if dtype not in DTYPES.values() or min(shape, default=0) < 0:
                return Rejected("an array is not [name, dtype, shape]")
            arrays[name] = np.frombuffer(body, dtype, math.prod(shape), start).reshape(shape)
            start += arrays[name].nbytes
        if start != len(body):
            return Rejected("there is data after the last array")
        return upgrade(SavedState(arrays, {**header["plain"]}))
    except _MALFORMED as problem:
        return Rejected(f"its header doesn't describe its data ({problem!s:.200})")


def read_handover_part(body: Body) -> SavedState | Rejected:
    """Parse a part of a handover of any release."""
    return read_state(body, lambda old: _upgrade(old, {name: {"list": pair} for name, pair in old.plain.items()}))


def upgrade_checkpoint(old: SavedState) -> SavedState:
    """Return a remote checkpoint with the trainer's part in today's form. The state of a script's own class stays."""
    stored: Any = old.plain.get("trainer")
    match stored:
        case {"random": _, "module": {"dict": _}} | {"random": _, "checkpoint": {"dict": _}}:  # PyTorch
            trainer = _upgrade(old, stored)
        case {"bf16": list(bf16_names), "optimizer": optimizer, "others": others}:  # MLX
            rows: dict[str, list[Any]] = {"module": [], "optimizer": [], "random": []}
            for name, array in old.arrays.items():
                part, _, path = name.partition("/")
                dtype = "bfloat16" if name in bf16_names else array.dtype.name.replace("bool", "bool_")
                rows[part].append([path, {"mlx": name, "dtype": dtype}])
            generators = [generator for _, generator in rows.pop("random")]
            trees = {part: {"dict": pairs} for part, pairs in rows.items()} | {"random": {"list": generators}}
            trainer = _upgrade(old, trees | {"optimizer_class": optimizer, "others": {"json": others}})
        case _:
            return old
    return SavedState(trainer.arrays, {**old.plain, "trainer": trainer.plain})


async def load_any_checkpoint(
    host: Host, folder: str, run: str, upgrade: Callable[[SavedState], SavedState] = upgrade_checkpoint
) -> SavedState | Rejected:
    """Download a remote checkpoint of any release. An older one's contents go through ``upgrade``."""
    body = await bounded_get(host.mailbox, f"{folder}record", MAX_RECORD_BYTES)
    record = decode(body or b"", _CheckpointRecord, MAX_RECORD_BYTES, run=run)
    if isinstance(record, Rejected):
        return await load_checkpoint(host, folder, run)
    file = bytearray()
    for number, expected in enumerate(record.parts):
        part = await get_payload(host.mailbox, f"{folder}{number:04d}", min(record.size, MAX_BYTES) - len(file))
        if part is None or digest(part) != expected:
            return Rejected(f"its part {number} is {'missing' if part is None else 'damaged'}")
        file += part
    return read_state(file, upgrade)


def upgrade_object(packed: Packed) -> Packed:
    """Return the file of a loop's object in today's form. Raises :class:`ValueError` if an older one is malformed."""
    if packed[LENGTH_BYTES : LENGTH_BYTES + 1].tobytes() != b"[":
        return packed
    try:
        (encoded, entries), end = _read_header(packed.data)
        arrays = {}
        for number, (kind, *description) in enumerate(entries):
            if kind != "model":
                bits = re.search(r"\d+", description[0])  # only the name of the boolean dtype has none
                start = ceil_div(end, _OBJECT_ALIGNMENT) * _OBJECT_ALIGNMENT
                end = start + math.prod(description[1]) * ceil_div(int(bits[0]) if bits else 1, 8)
                arrays[f"{OBJECT}/{number}"] = packed[start:end]
    except _MALFORMED as error:
        raise ValueError(str(error)) from error
    return np.asarray(encode_state(SavedState(arrays, {OBJECT: [encoded, entries]})))


def _read_header(body: Body) -> tuple[Any, int]:
    """Return a file's JSON header, and the position after it."""
    end = LENGTH_BYTES + int.from_bytes(body[:LENGTH_BYTES], "little")
    return json.loads(bytes(body[LENGTH_BYTES:end])), end


def _upgrade(old: SavedState, values: Mapping[Any, object]) -> SavedState:
    """Convert values whose containers and tensors are JSON objects, such as ``{"list": items}``."""
    arrays: dict[str, Array] = {}
    return SavedState(arrays, {name: _upgrade_value(old, name, value, arrays) for name, value in values.items()})


def _upgrade_value(old: SavedState, name: str, value: object, arrays: dict[str, Array]) -> object:
    """Return one value as today's pair of JSON and tensors' descriptions, and add the tensors' bytes to ``arrays``."""
    entries: list[list[object]] = []

    def mark(path: str, *entry: object) -> str:
        arrays[f"{name}/{len(entries)}"] = view_as_bytes(old.arrays[path])
        entries.append(list(entry))
        return f"{TENSOR_MARK}{len(entries) - 1}"

    def unwrap(stored: Any) -> object:
        match stored:
            case {"tensor": path, "dtype": dtype, "shape": shape}:
                return mark(path, "torch", dtype, shape)
            case {"array": path}:
                return mark(path, "numpy", old.arrays[path].dtype.name, old.arrays[path].shape)
            case {"mlx": path, "dtype": dtype}:
                return mark(path, "mlx", dtype, old.arrays[path].shape)
            case {"float": text}:
                return float(text)
            case {"dict": rows}:
                return {key: unwrap(item) for key, item in rows}
            case {"list": items}:
                return list(map(unwrap, items))
            case {"tuple": items}:
                return tuple(map(unwrap, items))
            case {"json": plain}:
                return plain
        return stored

    return [encode_value(unwrap(value)), entries]
