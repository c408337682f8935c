"""Installs a wheel into a new environment and runs the self-test there, and an example in two processes.

    python scripts/check_wheel.py dist/gradientmail_trainers-*.whl

It uses the Python version that it is started with.
"""

import subprocess
import sys
import tempfile
import venv
from pathlib import Path

EXAMPLE = Path(__file__).resolve().parent.parent / "examples" / "lightning_text.py"


def main(wheel: str) -> None:
    """Install the wheel into a temporary environment, and run the self-test and a training of two nodes there.

    Raises :class:`subprocess.CalledProcessError` if a command fails, and exits if the training does.
    """
    with tempfile.TemporaryDirectory() as folder:
        venv.create(folder, with_pip=True)
        python = f"{folder}/bin/python"
        mailbox = f"{folder}/run"
        subprocess.run([python, "-m", "pip", "install", "-q", f"{Path(wheel).resolve()}[lightning]"], check=True)
        subprocess.run([f"{folder}/bin/gradientmail", "--help"], cwd=folder, check=True)
        subprocess.run([f"{folder}/bin/gradientmail", "selftest", "--device=cpu"], cwd=folder, check=True)
        command = [f"{folder}/bin/gradientmail", "run", mailbox, "--", python, str(EXAMPLE)]
        nodes = [subprocess.Popen(command, cwd=folder) for _ in range(2)]
        for node in nodes:
            if node.wait(timeout=600):
                sys.exit(f"The example failed with exit code {node.returncode}.")
        subprocess.run([f"{folder}/bin/gradientmail", "status", mailbox], cwd=folder, check=True)


if __name__ == "__main__":
    main(sys.argv[1])
