"""The functions behind ``torch.cuda`` that the CPU build lacks."""

from types import SimpleNamespace
from typing import Any

import torch

from tests.cuda.emulation.compiled import LIBRARY, STATE

# From compute capability 8.0 on, the trainers allow bf16.
PROPERTIES = SimpleNamespace(name="Emulation", major=8, minor=0, total_memory=STATE.capacity, multi_processor_count=80)


def start() -> None:
    STATE.has_started = True
    torch.cuda._tls.is_initializing = True  # otherwise a generator would start CUDA again
    torch.cuda.default_generators = tuple(torch.Generator("cuda") for _ in range(LIBRARY.count_devices()))


def exchange_device(index: int) -> int:
    if index >= LIBRARY.count_devices():
        raise RuntimeError("CUDA error: invalid device ordinal")
    return LIBRARY.exchange_device(index) if index >= 0 else -1


def set_device(index: int) -> None:
    torch.cuda.init()
    exchange_device(index)


def describe_memory(index: int) -> dict[str, object]:
    sizes = {"all": {"current": STATE.used[index], "peak": STATE.peak[index]}}
    return dict.fromkeys(["allocated_bytes", "reserved_bytes", "active_bytes"], sizes)


def reset_peak(index: int) -> None:
    STATE.peak[index] = STATE.used[index]


def make_storage(kind: type, *args: Any, **options: Any) -> torch.UntypedStorage:
    device = torch.device(options.get("device") or "cpu")
    if device.type == "cuda":
        return torch.empty(args or 0, dtype=torch.uint8, device=device).untyped_storage()
    return torch._C.StorageBase.__new__(kind, *args, **options)


def install() -> None:
    LIBRARY.install()
    vars(torch._C).update(
        _cuda_init=start,
        _cuda_getDeviceCount=lambda: LIBRARY.count_devices(),
        _cuda_getDevice=lambda: LIBRARY.exchange_device(-1),
        _cuda_setDevice=set_device,
        _cuda_emptyCache=lambda: None,
        _cuda_memoryStats=describe_memory,
        _cuda_resetPeakMemoryStats=reset_peak,
        _accelerator_isAllocatorInitialized=lambda: False,
    )
    vars(torch.cuda).update(
        _cudart=SimpleNamespace(cudaMemGetInfo=lambda index: (STATE.capacity - STATE.used[index], STATE.capacity)),
        _is_in_bad_fork=lambda: STATE.is_bad_fork,
        _exchange_device=exchange_device,
        _maybe_exchange_device=lambda index: exchange_device(index),  # the compiler refuses one function with two names
        _device_count_nvml=lambda: -1,
        _get_device_properties=lambda index: PROPERTIES,
    )
    torch.cuda._queued_calls.clear()  # checks of the driver
    torch.UntypedStorage.__new__ = staticmethod(make_storage)
