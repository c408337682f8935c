"""Installs each tool into an environment of its own, together with a wheel of this project."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
PYTHON: Final = "3.12"
"""The Python of all environments. Axolotl needs this version, and with only one, they share their files."""
_PUBLIC: Final = (
    "torch==2.13.0 torchvision lightning==2.6.6 pytorch-lightning==2.6.6 jsonargparse[signatures] hydra-core "
    "hydra-colorlog rootutils wandb tensorboard matplotlib sentencepiece python-dotenv einops fire loguru"
)
PACKAGES: Final = {
    "public": f"{_PUBLIC} transformers==5.24.0 trl==1.16.0 peft==0.21.2 sentence-transformers==6.3.0 "
    "accelerate==1.15.0 datasets==5.2.0 mlx-lm==0.32.2 mlx[cpu]==0.32.4",
    "public-4": f"{_PUBLIC} transformers==4.56.2 trl==0.19.1 peft==0.17.1 sentence-transformers==5.1.1 "
    "accelerate==1.10.1 datasets==3.6.0 pandas<3",
    "trl": "trl==1.16.0 transformers==5.24.0 peft==0.21.2 sentence-transformers==6.3.0 torchvision pillow",
    "diffusers": "diffusers==0.43.0 transformers==5.24.0 peft==0.21.2 datasets scikit-learn tensorboardX torchvision",
    "kohya": "diffusers==0.32.1 transformers==4.54.1 accelerate==1.6.0 safetensors==0.4.5 torch==2.13.0 torchvision "
    "einops imagesize opencv-python-headless toml voluptuous",
    "llamafactory": "llamafactory==0.9.5",
    "axolotl": "axolotl==0.21.0",
    "swift": "ms-swift==4.6.0 torch==2.14.1",  # it needs torch.jit.script, which 2.16 lacks
    "unsloth": "unsloth==2026.10.9 transformers==4.56.2 trl==0.22.2",
}
BORROWED: Final = ("torch", "torchvision", "torchaudio", "triton", "xformers")
"""Packages that fit only one build of PyTorch. They aren't installed if the given Python brings its own."""


def install(folder: Path, names: Iterable[str], python: str | None, *, newest: bool, more: Sequence[str] = ()) -> None:
    """Create the missing virtual environments, and install the tools and a wheel of this project into each.

    Args:
        names: Keys of ``PACKAGES``.
        python: An interpreter whose PyTorch the environments use. With None, they install their own.
        newest: Whether to ignore the pinned versions.
        more: Further packages for each environment.
    """
    with tempfile.TemporaryDirectory() as temporary:
        _run("hatchling", "build", "--target", "wheel", "--directory", temporary)
        (wheel,) = Path(temporary).glob("*.whl")
        left_out = Path(temporary, "left-out.txt")
        left_out.write_text("\n".join(BORROWED), "utf-8")
        for name in names:
            if not (place := folder / name).exists():
                _run(
                    "uv", "venv", "-q", "--python", *([python, "--system-site-packages"] if python else [PYTHON]), place
                )
            packages = [pin.partition("==")[0] if newest else pin for pin in PACKAGES[name].split()]
            options = ["--upgrade"] * newest + [f"--excludes={left_out}"] * bool(python)
            options.append("--compile-bytecode")  # under `compare`, Python can't store it, and compiles at each start
            _run("uv", "pip", "install", "-q", "--python", place, *options, wheel, *packages, *more)


def _run(module: str, *arguments: str | Path) -> None:
    variables = os.environ | {"PYENV_VERSION": PYTHON}  # otherwise pyenv hides it, and uv downloads another
    subprocess.run([sys.executable, "-m", module, *arguments], cwd=ROOT, env=variables, check=True)
