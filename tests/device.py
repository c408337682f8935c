"""The device of the trainings that the plugins share. ``python -m tests.cuda`` sets these variables."""

import os

DEVICE = os.environ.get("TEST_DEVICE", "cpu")
IS_CPU = DEVICE == "cpu"
IS_EMULATED = "EMULATED_CUDA" in os.environ
GPUS = os.environ.get("TEST_GPUS", "0").split(",")
"""A program sees one of these for each of its processes. With more, the ``Trainer`` would enlarge its batch."""
