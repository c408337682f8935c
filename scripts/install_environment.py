"""Installs the pinned packages of ``requirements/NAME.txt`` and this project into ``.venv``.

    python scripts/install_environment.py dev

If nothing has changed since the last run, it returns at once. If an installation was interrupted, it starts over with
a new ``.venv``, because pip can't tell that a package is incomplete.

``dev`` also installs Azurite, the emulator of Azure's storage, if npm is available. Tests that need it are skipped
without it.
"""

import fcntl
import hashlib
import platform
import shutil
import subprocess
import sys
import venv
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
ENVIRONMENT = ROOT / ".venv"
PYTHON = ENVIRONMENT / "bin" / "python"
INCOMPLETE = ENVIRONMENT / ".incomplete"
MIN_PYTHON = (3, 11)
UV = "uv==0.13.15"
RARELY_IMPORTED = (
    "site-packages/(.*/tests?|transformers/models|torch/testing/_internal|sympy/physics|pygments/lexers"
    "|moto|debugpy|fontTools|mypyc?|graphql|backrefs|pymdownx|jedi)/"
)
"""Folders that aren't compiled in advance. They are over 40 % of all source; Python compiles them on import."""
PLUGINS = ("gradientmail_hf", "gradientmail_lightning", "gradientmail_mlx")
AZURITE = "azurite@3.37.0"
AZURITE_FOLDER = ENVIRONMENT / "azurite"


def fingerprint(requirements: Path) -> str:
    """A hash of everything the environment depends on: pins, the metadata, the C source and the Python version."""
    inputs = [requirements.read_bytes(), (ROOT / "pyproject.toml").read_bytes(), platform.python_version().encode()]
    inputs += [path.read_bytes() for path in sorted((ROOT / "core").rglob("*.c"))]
    return hashlib.sha256(b"\0".join(inputs)).hexdigest()


def torch_pin(requirements: Path) -> str | None:
    """The line that pins torch, if there is one."""
    return next((line for line in requirements.read_text().splitlines() if line.startswith("torch==")), None)


def pip(*arguments: str) -> None:
    """Run ``pip install`` in the environment. Ends this process if it fails."""
    command = [str(PYTHON), "-m", "pip", "--disable-pip-version-check", "install", "--no-compile", "-qq", *arguments]
    code = subprocess.run(command, cwd=ROOT, check=False).returncode
    if code:
        sys.exit(f"Installation failed (pip exit code {code}). Run make again to start over with a new .venv.")


def run_module(*command: str) -> bool:
    """Run a module of the environment without output. Returns whether it succeeded."""
    return subprocess.run([PYTHON, "-m", *command], cwd=ROOT, capture_output=True, check=False).returncode == 0


def install_pins(requirements: Path) -> None:
    """Install the pinned requirements with uv, which needs a tenth of pip's time.

    uv ignores pip's settings, so pip takes over if uv fails.
    """
    has_uv = run_module("pip", "install", UV)
    if not (has_uv and run_module("uv", "pip", "install", "--python", str(PYTHON), "-r", str(requirements))):
        print("uv can't install them, so pip does. That takes a few minutes.", flush=True)
        pip("-r", str(requirements))


def create() -> None:
    """Replace the environment with an empty one."""
    shutil.rmtree(ENVIRONMENT, ignore_errors=True)
    ENVIRONMENT.mkdir()
    INCOMPLETE.touch()
    try:
        venv.create(ENVIRONMENT, with_pip=True, symlinks=True)
    except subprocess.CalledProcessError:
        sys.exit(f"{sys.executable} can't create virtual environments. Install its venv and ensurepip modules.")


def install(requirements: Path) -> None:
    """Install the packages and this project."""
    INCOMPLETE.touch()
    # Torch comes first: otherwise pip may choose another build of it for a package that accepts several.
    torch = torch_pin(requirements)
    if torch is not None:
        print(f"Installing {torch} into .venv", flush=True)
        pip(torch)
    print(f"Installing {requirements.relative_to(ROOT)} into .venv", flush=True)
    install_pins(requirements)
    pip("--no-deps", "--no-build-isolation", "--editable", ".")
    # Unlike pip, this uses all cores. It fails for files that packages have for other versions of Python.
    run_module("compileall", "-qq", "-j0", "-x", RARELY_IMPORTED, str(ENVIRONMENT / "lib"), "core", *PLUGINS)
    INCOMPLETE.unlink()


def install_azurite() -> None:
    """Install Azurite with npm. Does nothing if npm is missing or Azurite is installed."""
    npm = shutil.which("npm")
    stamp = AZURITE_FOLDER / ".installed"
    if npm is None or (stamp.exists() and stamp.read_text() == AZURITE):
        return
    print(f"Installing {AZURITE} into .venv", flush=True)
    shutil.rmtree(AZURITE_FOLDER, ignore_errors=True)
    AZURITE_FOLDER.mkdir()
    options = ["--no-audit", "--no-fund", "--no-update-notifier", "--ignore-scripts", "--loglevel=error"]
    command = [npm, "install", "--prefix", str(AZURITE_FOLDER), *options, AZURITE]
    if subprocess.run(command, cwd=AZURITE_FOLDER, stdout=subprocess.DEVNULL, check=False).returncode:
        print(f"npm can't install {AZURITE}, so tests that need it will be skipped.", flush=True)
    else:
        stamp.write_text(AZURITE)


def main(name: str) -> None:
    """Install ``requirements/{name}.txt`` unless ``.venv`` is up to date."""
    if sys.version_info < MIN_PYTHON:
        sys.exit("This project needs Python 3.11 or newer. Run `make PYTHON=python3.11 ...`.")
    requirements = ROOT / "requirements" / f"{name}.txt"
    stamp = ENVIRONMENT / f".installed-{name}"
    current = fingerprint(requirements)
    with (ROOT / ".venv.lock").open("w") as lock, ThreadPoolExecutor() as pool:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if INCOMPLETE.exists() or not PYTHON.exists():
            create()
        azurite = pool.submit(install_azurite) if name == "dev" else None
        if not stamp.exists() or stamp.read_text() != current:
            install(requirements)
            stamp.write_text(current)
        if azurite is not None:
            azurite.result()


if __name__ == "__main__":
    main(sys.argv[1])
