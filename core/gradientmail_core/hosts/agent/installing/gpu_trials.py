"""Spares a later start the trial of PyTorch on the GPUs, which takes as long as importing PyTorch and starting CUDA."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from gradientmail_core.hosts.agent.installing.gpu_facts import GpuFacts, try_gpus
from gradientmail_core.hosts.agent.tools import ToolFailed, Tools

DRIVER_VERSION = Path("/proc/driver/nvidia/version")
USE_DRIVER = """
import ctypes
cuda = ctypes.CDLL("libcuda.so.1")
count, device, context = ctypes.c_int(), ctypes.c_int(), ctypes.c_void_p()
assert cuda.cuInit(0) == 0 and cuda.cuDeviceGetCount(ctypes.byref(count)) == 0 and count.value == {cards}
assert cuda.cuDeviceGet(ctypes.byref(device), 0) == 0
assert cuda.cuDevicePrimaryCtxRetain(ctypes.byref(context), device) == 0
"""
"""Fails if the driver has broken since the last trial, as after an update without a reboot, or after a suspension."""
_OF_LIBRARIES = re.compile(r"LD_|CUDA|NVIDIA_|(PY)?TORCH_")
"""Matches the variables that decide which libraries PyTorch loads, and which cards it sees."""


class GpuTrials:
    """Tries a framework on the GPUs. If PyTorch has passed before and nothing has changed, it only tries the driver.

    Args:
        tools: Runs the trials.
        python: The Python that has the framework.
        stamp: The file for the fingerprint of the last trial that PyTorch has passed.
    """

    def __init__(self, tools: Tools, python: Path, stamp: Path) -> None:
        self._tools = tools
        self._python = python
        self._stamp = stamp

    def find_error(self, framework: str, site: Path, versions: Mapping[str, str], gpus: GpuFacts) -> str:
        """Return the output of a framework that can't compute on the GPUs; an empty string if it can.

        Args:
            framework: ``"torch"`` or ``"mlx"``.
            site: The folder in which it is installed.
            versions: The version of each package of its environment, by name.
            gpus: The cards to try.
        """
        fingerprint = self._take_fingerprint(site, versions, gpus) if framework == "torch" and gpus.cards else None
        with suppress(OSError, ToolFailed):  # in any doubt, the whole trial decides
            if fingerprint is not None and self._stamp.read_text() == fingerprint:
                self._tools.run(self._python, "-S", "-c", USE_DRIVER.format(cards=len(gpus.cards)))
                return ""
        error = try_gpus(self._tools, self._python, framework, gpus)
        if fingerprint is not None:
            with suppress(OSError):
                self._stamp.write_text("" if error else fingerprint)
        return error

    def _take_fingerprint(self, site: Path, versions: Mapping[str, str], gpus: GpuFacts) -> str | None:
        """Return a hash of all that PyTorch's trial depends on; None if the driver's version isn't known."""
        try:
            driver = DRIVER_VERSION.read_text()
            installed_at = (site / "torch" / "__init__.py").stat().st_mtime_ns  # builds may have the same version
        except OSError:
            return None
        variables = sorted(item for item in os.environ.items() if _OF_LIBRARIES.match(item[0]))
        facts = (str(self._python), driver, installed_at, sorted(versions.items()), gpus, variables)
        return hashlib.sha256(ascii(facts).encode()).hexdigest()
