"""Decides which builds of PyTorch a host tries, and in which order. A build is named as in ``cu128`` or ``cpu``."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass

from gradientmail_core.hosts.agent.installing.gpu_facts import GpuFacts

AUTO = "auto"
"""In place of a build: uv chooses one on PyTorch's index, by the host's driver."""
PLAIN = "plain"
"""In place of a build: the one whose version names none, as on PyPI, from the host's usual index."""
USUAL = "usual"
"""In place of a build: whichever the host's usual index has."""
EARLIER = "earlier"
"""In place of a build: the newest earlier release that has one of the builds before this in the list."""

_CUDA_BUILDS = ("cu134", "cu132", "cu130", "cu129", "cu128", "cu126", "cu124", "cu121", "cu118", "cu117")
_ROCM_BUILDS = (
    "rocm7.14",
    "rocm7.2",
    "rocm7.1",
    "rocm7.0",
    "rocm6.4",
    "rocm6.3",
    "rocm6.2.4",
    "rocm6.2",
    "rocm6.1",
    "rocm6.0",
)
_ON_PYPI = (
    ((2, 15), "cu132"),
    ((2, 11), "cu130"),
    ((2, 8), "cu128"),
    ((2, 7), "cu126"),
    ((2, 5), "cu124"),
    ((2, 1), "cu121"),
    ((0, 0), "cu117"),
)
"""The build that PyPI has for Linux, from each release on. Other packages on PyPI are compiled to go with it."""


@dataclass(frozen=True)
class OwnTorch:
    """The PyTorch of the user's computer.

    Attributes:
        version: Its version without the build, such as ``"2.9.1"``.
        build: Its build; empty if that isn't known.
        names_build: Whether its full version names the build. Otherwise it has come from PyPI or conda.
    """

    version: str
    build: str = ""
    names_build: bool = False

    @property
    def release(self) -> tuple[int, ...]:
        """The first two numbers of the version."""
        return tuple(map(int, re.findall(r"\d+", self.version)[:2]))


def read_build(version: str, version_file: str) -> str:
    """Return the build of an installed PyTorch; an empty string if it can't be told.

    Args:
        version: The version in its metadata. Only those from PyTorch's own index name the build.
        version_file: The text of its ``torch/version.py``.
    """
    named = re.search(r"\+(cu\d+|rocm[\d.]*\d|cpu|xpu)", version)
    if named:
        return named[1]
    cuda = re.search(r"(?m)^cuda\b.*= ['\"](\d+)\.(\d)", version_file)
    if cuda:
        return f"cu{cuda[1]}{cuda[2]}"
    rocm = re.search(r"(?m)^hip\b.*= ['\"](\d+\.\d+)", version_file)
    if rocm:
        return f"rocm{rocm[1]}"
    return "cpu" if version_file else ""


def order_builds(own: OwnTorch, gpus: GpuFacts, has_own_index: bool) -> list[str]:
    """Return the builds that a Linux host should try, the best first.

    That is the user's own, and then the nearest. Builds that can't work on the host's cards or driver are left out,
    because each is a download of gigabytes.

    Args:
        own: The user's PyTorch.
        gpus: The host's GPUs.
        has_own_index: Whether the host's pip has sources of its own, and so may not reach PyTorch's index.
    """
    if gpus.is_amd:
        own_builds = [own.build] if own.build.startswith("rocm") else []
        return list(dict.fromkeys([*own_builds, AUTO, *_ROCM_BUILDS, USUAL]))
    if not gpus.cards:
        return [USUAL, AUTO] if has_own_index else [AUTO, USUAL]

    on_pypi = next(build for release, build in _ON_PYPI if own.release >= release)
    wanted = own.build if own.build.startswith("cu") else on_pypi
    like_pypi = [on_pypi, PLAIN] if own.names_build and own.build == on_pypi else [PLAIN, on_pypi]
    builds = []
    for build in sorted({wanted, *_CUDA_BUILDS}, key=lambda build: _measure_distance(build, wanted)):
        if _suits_driver(build, gpus) and all(_has_kernels(build, own, card.capability) for card in gpus.cards):
            builds += like_pypi if build == on_pypi else [build]
    # These tables may be out of date, and if nothing works, a real error says more than they do.
    return [*builds, USUAL, AUTO] if PLAIN in builds else [*builds, EARLIER, USUAL, AUTO]


def find_end_on_pypi(builds: Collection[str]) -> str | None:
    """Return the release from which on PyPI has none of these builds; None if there is no such end."""
    ends = (_ON_PYPI[place][0] for place, (_, build) in enumerate(_ON_PYPI[1:]) if build in builds)
    return next(("{}.{}".format(*release) for release in ends), None)


def _split(build: str) -> tuple[int, int]:
    """Return the version of CUDA in a build's name: (12, 8) for ``cu128``."""
    return divmod(int(build[2:]), 10)


def _measure_distance(build: str, wanted: str) -> tuple[int, bool, int]:
    """Return a key that sorts builds by how well they replace the ``wanted`` one.

    Compiled extensions need the same major version of CUDA. Of the rest, older ones come first, because libraries such
    as bitsandbytes know them already.
    """
    number = int(build[2:])
    wanted_number = int(wanted[2:])
    return abs(_split(build)[0] - _split(wanted)[0]), number > wanted_number, abs(number - wanted_number)


def _suits_driver(build: str, gpus: GpuFacts) -> bool:
    """Return whether the host's driver may run a build. It runs all minor versions of a major one."""
    return gpus.newest_cuda is None or _split(build)[0] <= gpus.newest_cuda


def _has_kernels(build: str, own: OwnTorch, capability: float | None) -> bool:
    """Return whether a build may have kernels for a card of this compute capability, by PyTorch's RELEASE.md."""
    if capability is None:
        return True
    cuda = _split(build)
    if capability in (10.3, 12.1):  # older builds can't compile kernels for the B300 and the DGX Spark
        return cuda >= (12, 9)
    if cuda < (12, 8):
        return capability < 10  # Blackwell came later
    has_volta = cuda < (13, 0) and (2, 8) <= own.release < (2, 11)
    return capability >= (7.0 if has_volta else 7.5)
