"""What the process that :class:`ForkedPython` forks does once, so that no program has to."""

import contextlib
import gc
import importlib
import inspect
import sys

MODULES = ["torch.distributed.run", "torch.distributed.fsdp", "gradientmail_lightning", "gradientmail_hf"]
MODULES += ["s3fs"]  # a Lightning trainer imports it, which takes longer than its training
MODULES += [f"transformers.models.{name}.modeling_{name}" for name in ("gpt2", "llama")]
MODULES += ["pytorch_lightning", "torch.profiler", "tests.simulator.node", "pytest", "tests.forked_python"]

sys.dont_write_bytecode = False  # see conftest.py
gc.disable()  # imports leave hardly any garbage
for name in MODULES:
    with contextlib.suppress(ImportError):
        importlib.import_module(name)
inspect.stack()  # the first call resolves the paths of all modules
gc.freeze()  # searching the objects of the frameworks takes time, and copies all their pages
gc.enable()
