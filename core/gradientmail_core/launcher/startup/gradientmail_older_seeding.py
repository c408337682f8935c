"""The seeds of the versions up to 0.8.0. Don't extend them.

Their jobs get them, and so keep their splits. So do all runs without ``split_work``, which don't show their version.
"""

from __future__ import annotations

import contextlib
import importlib
import itertools
import sys
import zlib
from collections.abc import Callable
from typing import Any


class OlderSeeding:
    """``changes`` are for the import hooks."""

    def __init__(self, wrap: Callable[..., None], is_training: Callable[[], bool], is_job: bool) -> None:
        self._is_job = is_job
        self._wrap = wrap
        self._is_training = is_training
        self.changes: dict[str, Callable[[Any], None]] = {
            "datasets.arrow_dataset": lambda module: self._seed_numpy_in(module.Dataset, "train_test_split", "shuffle"),
            "sklearn.model_selection._split": lambda module: self._seed_numpy_in(module, "train_test_split"),
            "random": self._seed_python,
            "numpy.random": lambda module: self._seed_shuffles(module, _seeding_numpy, "shuffle", "permutation"),
            "pandas.core.generic": lambda module: self._seed_shuffles(module.NDFrame, _seeding_numpy, "sample"),
            "sklearn.utils": lambda module: self._seed_shuffles(module, _seeding_numpy, "shuffle"),
            "torch.utils.data.dataset": self._seed_random_split,
            "sentence_transformers": self._seed_fit,
            "axolotl.utils.trainer": self._seed_step_estimate,
        }

    def _seed_python(self, module: Any) -> None:
        seeds: list[object] = []

        def note_seed(stock: Callable[..., object], a: object = None, version: int = 2) -> None:
            seeds[:] = [] if a is None else [a]
            stock(a, version)

        def seeding(undo: contextlib.ExitStack, seed: int) -> None:
            if not seeds:
                undo.callback(module.setstate, module.getstate())
                module.setstate(module.Random(seed).getstate())

        self._wrap(module, "seed", note_seed)
        self._seed_shuffles(module, seeding, "shuffle", "sample")

    def _seed_shuffles(self, owner: object, seeding: Callable[[contextlib.ExitStack, int], None], *names: str) -> None:
        """Outside of a training, give each call a seed from its line, which calls elsewhere don't change."""
        calls: dict[str, int] = {}

        def draw(stock: Callable[..., object], *args: object, **kwargs: object) -> object:
            if self._is_training() or not self._is_job:
                return stock(*args, **kwargs)
            caller = sys._getframe(2)
            line = f"{caller.f_code.co_name}:{caller.f_lineno}"
            calls[line] = calls.get(line, 0) + 1
            with contextlib.ExitStack() as undo:
                seeding(undo, zlib.crc32(f"{line}:{calls[line]}".encode()))
                return stock(*args, **kwargs)

        for name in names:
            self._wrap(owner, name, draw)

    def _seed_numpy_in(self, owner: object, *names: str) -> None:
        """Let functions that draw from NumPy do the same on all machines, unless the script seeds it.

        Otherwise each machine would train on the held-out data of the others.
        """
        random = importlib.import_module("numpy.random")
        common = random.MT19937(0)

        def draw(stock: Callable[..., object], *args: object, **kwargs: object) -> object:
            own = random.get_bit_generator()
            if own.seed_seq is None:  # numpy.random.seed was called
                return stock(*args, **kwargs)
            random.set_bit_generator(common)
            try:
                return stock(*args, **kwargs)
            finally:
                random.set_bit_generator(own)

        for name in names if hasattr(common, "seed_seq") else ():  # since NumPy 1.25
            self._wrap(owner, name, draw)

    def _seed_random_split(self, module: Any) -> None:
        """The same for PyTorch's ``random_split``."""
        torch = sys.modules["torch"]  # it is still being imported, and can't make a generator yet
        unseeded = torch.default_generator.initial_seed()
        seeds = itertools.count()

        def split(stock: Callable[..., object], *args: object, **kwargs: object) -> object:
            if len(args) < 3 and torch.initial_seed() == unseeded:
                kwargs.setdefault("generator", torch.Generator().manual_seed(next(seeds)))
            return stock(*args, **kwargs)

        self._wrap(module, "random_split", split)

    def _seed_fit(self, module: Any) -> None:
        """``fit`` reads its shuffled loaders into a dataset, just before its trainer seeds the global generators."""

        def fit(stock: Callable[..., object], *args: object, **kwargs: object) -> object:
            _seeding_numpy(contextlib.ExitStack(), 0)
            if (torch := sys.modules["torch"]).initial_seed() >= 2**32:  # the system's has 64 bits
                torch.default_generator.manual_seed(0)
            return stock(*args, **kwargs)

        for kind in (module.SentenceTransformer, module.CrossEncoder):
            if self._is_job and hasattr(kind, "fit"):
                self._wrap(kind, "fit", fit)

    def _seed_step_estimate(self, module: Any) -> None:
        """Axolotl counts its steps in a random packing, before it applies its seed. So each start would differ."""

        def count(stock: Callable[..., object], *args: object, **kwargs: object) -> object:
            with (torch := importlib.import_module("torch")).random.fork_rng(devices=[]):
                torch.default_generator.manual_seed(0)
                return stock(*args, **kwargs)

        if hasattr(module, "calculate_total_num_steps"):
            self._wrap(module, "calculate_total_num_steps", count)


def _seeding_numpy(undo: contextlib.ExitStack, seed: int) -> None:
    random = importlib.import_module("numpy.random")
    own = random.get_bit_generator() if hasattr(random, "get_bit_generator") else None
    # The system's entropy has 128 bits, and a seed of ours at most 32.
    if getattr(getattr(own, "seed_seq", None), "entropy", 0) >= 2**32:
        undo.callback(random.set_bit_generator, own)
        random.set_bit_generator(random.MT19937(seed))
