"""Installs torchft into an environment of its own, which borrows PyTorch from this one."""

import site
import subprocess
import sys
from pathlib import Path
from typing import Final

VENV: Final = Path(__file__).parents[2] / ".venv-torchft"
TORCHFT: Final = "torchft==0.2.0"
DEPENDENCIES: Final = ("opentelemetry-sdk==1.39.*", "opentelemetry-exporter-otlp-proto-http==1.39.*")
"""torchft imports a class that the newest versions lack. It sends nothing with them unless it is told to."""


def prepare_torchft() -> str:
    """Return the environment's Python. The first call downloads a few megabytes."""
    python = str(VENV / "bin" / "python")
    version = f"python{sys.version_info.major}.{sys.version_info.minor}"
    link = VENV / "lib" / version / "site-packages" / "borrowed.pth"
    if not link.exists():
        uv = [sys.executable, "-m", "uv", "--quiet"]
        install = [*uv, "pip", "install", "--compile-bytecode", "--python", python]
        subprocess.run([*uv, "venv", "--allow-existing", "--python", sys.executable, str(VENV)], check=True)
        subprocess.run([*install, *DEPENDENCIES], check=True)
        subprocess.run([*install, "--no-deps", TORCHFT], check=True)
        link.write_text("\n".join(site.getsitepackages()) + "\n")
    return python
