"""Compiles ``tensors/compiled_loops.c``. pip runs this when it builds the package; in a clone, you can run it too.

Without a C compiler, the package is built without the loops, and numpy does their work.
"""

import hashlib
import os
import platform
import re
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = "gradientmail_core/tensors"
SOURCE = Path(__file__).resolve().parents[1] / "core" / PACKAGE / "compiled_loops.c"
FLAGS = ["-O3", "-std=gnu11", "-ffp-contract=fast", "-fno-math-errno", "-fPIC", "-shared"]
OLDEST_MACOS = "11.0"  # the first one for Apple silicon
X86 = {"avx512": ["-mavx512f", "-mavx512bw", "-mavx512vl", "-mbmi2", "-mfma"], "avx2": ["-mavx2", "-mfma"]}
INSTRUCTION_SETS: dict[str, dict[str, list[str]]] = {"x86_64": X86, "aarch64": {"arm64": []}, "arm64": {"arm64": []}}
"""The compiler flags for each instruction set of each processor type.

A library is compiled for each set, because the package may run on another machine than the one that built it.
"""


def compile_loops(folder: Path) -> list[Path]:
    """Compile the C loops into ``folder`` for each instruction set, and return the libraries that could be built."""
    version = hashlib.sha256(SOURCE.read_bytes()).hexdigest()[:8]
    libraries = []
    for name, flags in INSTRUCTION_SETS.get(platform.machine(), {}).items():
        library = folder / f"{SOURCE.stem}.{version}.{name}.so"  # with dots, no tool takes it for a module
        command = [*shlex.split(os.environ.get("CC") or "cc"), *FLAGS, *flags, str(SOURCE), "-o", str(library)]
        try:
            subprocess.run(command, check=True, env=os.environ | {"MACOSX_DEPLOYMENT_TARGET": OLDEST_MACOS})
        except (OSError, subprocess.CalledProcessError) as error:
            print(f"The loops for {name} weren't compiled, so merges may be slower: {error}", file=sys.stderr)
        else:
            libraries.append(library)
    return libraries


def compile_in_place() -> None:
    """Delete the compiled libraries beside the C source, and compile new ones there."""
    for old in SOURCE.parent.glob(f"{SOURCE.stem}.*.so"):
        old.unlink()
    compile_loops(SOURCE.parent)


def name_platform() -> str:
    """Return the platform tag of the libraries that this machine compiles."""
    name = sysconfig.get_platform()
    if platform.system() == "Darwin":  # Python itself may be built for both of Apple's processors
        name = f"macosx-{OLDEST_MACOS}-{platform.machine()}"
    return re.sub(r"[-.]", "_", name)


class CompileLoops(BuildHookInterface[Any]):
    """A build hook that compiles the C loops and adds the libraries to the wheel.

    The wheel then names its platform, so that pip refuses it where the libraries can't be loaded.
    """

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            compile_in_place()
            return
        self._folder = tempfile.TemporaryDirectory()
        for library in compile_loops(Path(self._folder.name)):
            build_data["force_include"][str(library)] = f"{PACKAGE}/{library.name}"
            build_data.update(pure_python=False, tag=f"py3-none-{name_platform()}")  # they don't use Python's API


if __name__ == "__main__":
    compile_in_place()
