"""Runs the tests for CUDA on its emulation. Further arguments go to pytest, and paths replace the usual tests."""

import argparse
import os
import sys

from tests.cuda.emulation.build import find_obstacle
from tests.cuda.suite import WHOLE, run_tests


def list_gpus() -> list[str]:
    import torch

    if not torch.cuda.is_available():
        sys.exit(f"PyTorch {torch.__version__} finds no GPU. It needs a build for CUDA, and NVIDIA's driver.")
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return visible.split(",") if visible else [str(index) for index in range(torch.cuda.device_count())]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.cuda", description=__doc__)
    parser.add_argument("--gpu", action="store_true", help="use this machine's GPUs instead")
    options, arguments = parser.parse_known_args()
    if not options.gpu and find_obstacle():
        sys.exit(find_obstacle())
    if not any(argument.startswith("tests/") for argument in arguments):
        arguments += WHOLE
    return run_tests(arguments, list_gpus() if options.gpu else ())


if __name__ == "__main__":
    sys.exit(main())
