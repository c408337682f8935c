"""Compiles the emulation, once for each version of its source and of PyTorch."""

import hashlib
import os
import shlex
import shutil
import subprocess
import sys
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

FOLDER = Path(__file__).parent
ROOT = FOLDER.parents[2]
TORCH = Path(find_spec("torch").origin).parent
COMPILER = shlex.split(os.environ.get("CXX") or "c++")


def find_obstacle() -> str:
    """Return why this machine can't emulate CUDA, or an empty text."""
    if sys.platform != "linux":
        return "the emulation of CUDA needs Linux"
    if (TORCH / "lib/libtorch_cuda.so").exists() or (TORCH / "lib/libtorch_hip.so").exists():
        return "the emulation of CUDA needs PyTorch's CPU build; with a GPU, run make test-gpu"
    if shutil.which(COMPILER[0]) is None:
        return "the emulation of CUDA needs a C++20 compiler: install g++, or set CXX"
    return ""


def build_library() -> Path:
    """Return the path of the shared library."""
    command = [*COMPILER, "-std=c++20", "-O1", "-w", "-shared", "-fPIC", f"-I{TORCH}/include", f"{FOLDER}/dispatch.cpp"]
    command += [f"-L{TORCH}/lib", "-lc10", "-ltorch_cpu", f"-Wl,-rpath,{TORCH}/lib"]
    sources = [path.read_text() for path in sorted(FOLDER.iterdir()) if path.suffix in (".cpp", ".h")]
    digest = hashlib.sha256(repr([command, sources, version("torch")]).encode()).hexdigest()
    library = ROOT / f"build/emulated-cuda/{digest[:16]}.so"
    if not library.exists():
        library.parent.mkdir(parents=True, exist_ok=True)
        unfinished = library.with_suffix(f".{os.getpid()}")  # another process may be building it, too
        subprocess.run([*command, "-o", unfinished], check=True)
        unfinished.replace(library)
    return library


def make_variables() -> dict[str, str]:
    """Return the environment variables with which a new process finds the devices of ``CUDA_VISIBLE_DEVICES``."""
    paths = [str(FOLDER / "startup"), str(ROOT / "core"), str(ROOT), os.environ.get("PYTHONPATH")]
    return {"EMULATED_CUDA": str(build_library()), "PYTHONPATH": os.pathsep.join(filter(None, paths))}
