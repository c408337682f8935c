"""The seeding scheme of the versions up to 0.8.0. Don't extend it.

Jobs that those versions began get it, and so keep their data splits. So do runs without ``split_work`` from before
format 13.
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
    """Seeds an unseeded script's shuffles and splits as versions up to 0.8.0 did, so that all machines agree.

    Args:
        wrap: ``wrap(owner, name, around)`` replaces a function with one that calls ``around(original, ...)``.
        is_training: Returns whether this process is in a run right now.
        is_job: Whether the machines share one job's steps. If not, most shuffles stay unseeded, but splits don't.

    Attributes:
        changes: For each module name, the function that patches it. The import hooks call these.
    """

    def __init__(self, wrap: Callable[..., None], is_training: Callable[[], bool], is_job: bool) -> None:
        self._is_job = is_job
        self._wrap = wrap
        self._is_training = is_training
        self.changes: dict[str, Callable[[Any], None]] = {
            "datasets.arrow_dataset": lambda module: self._seed_numpy_in(module.Dataset, "train_test_split", "shuffle"),
            "sklearn.model_selection._split": lambda module: self._seed_numpy_in(module, "train_test_split"),
            "random": self._seed_python,
            "numpy.random": lambda module: self._seed_shuffles(
                module, _seed_numpy_if_unseeded, "shuffle", "permutation"
            ),
            "pandas.core.generic": lambda module: self._seed_shuffles(
                module.NDFrame, _seed_numpy_if_unseeded, "sample"
            ),
            "sklearn.utils": lambda module: self._seed_shuffles(module, _seed_numpy_if_unseeded, "shuffle"),
            "torch.utils.data.dataset": self._seed_random_split,
            "sentence_transformers": self._seed_fit,
            "axolotl.utils.trainer": self._seed_step_estimate,
        }

    def _seed_python(self, module: Any) -> None:
        """Patch ``random.shuffle`` and ``random.sample`` to use our seeds, unless the script has set a seed."""
        script_seeds: list[object] = []

        def note_seed(original: Callable[..., object], a: object = None, version: int = 2) -> None:
            script_seeds[:] = [] if a is None else [a]
            original(a, version)

        def seed_if_unseeded(undo: contextlib.ExitStack, seed: int) -> None:
            if not script_seeds:
                undo.callback(module.setstate, module.getstate())
                module.setstate(module.Random(seed).getstate())

        self._wrap(module, "seed", note_seed)
        self._seed_shuffles(module, seed_if_unseeded, "shuffle", "sample")

    def _seed_shuffles(self, owner: object, seeding: Callable[[contextlib.ExitStack, int], None], *names: str) -> None:
        """Patch shuffling functions so that, in a shared job but outside of training, each call gets its own seed.

        The seed comes from the caller's function name and line number, and from the count of calls from there. So calls
        elsewhere don't change it.

        Args:
            owner: The module or class that has the functions.
            seeding: Seeds the generator, and registers on the exit stack how to restore it after the call.
            names: The names of the functions.
        """
        calls: dict[str, int] = {}

        def draw(original: Callable[..., object], *args: object, **kwargs: object) -> object:
            if self._is_training() or not self._is_job:
                return original(*args, **kwargs)
            caller = sys._getframe(2)  # beyond this function and its wrapper
            line = f"{caller.f_code.co_name}:{caller.f_lineno}"
            calls[line] = calls.get(line, 0) + 1
            with contextlib.ExitStack() as undo:
                seeding(undo, zlib.crc32(f"{line}:{calls[line]}".encode()))
                return original(*args, **kwargs)

        for name in names:
            self._wrap(owner, name, draw)

    def _seed_numpy_in(self, owner: object, *names: str) -> None:
        """Patch the functions ``names`` of ``owner`` to draw from a NumPy generator that is equal on all machines.

        Otherwise each machine would train on the held-out data of the others. If the script has called
        ``numpy.random.seed``, its generator is used.
        """
        random = importlib.import_module("numpy.random")
        common_generator = random.MT19937(0)

        def draw(original: Callable[..., object], *args: object, **kwargs: object) -> object:
            script_generator = random.get_bit_generator()
            if script_generator.seed_seq is None:  # numpy.random.seed was called
                return original(*args, **kwargs)
            random.set_bit_generator(common_generator)
            try:
                return original(*args, **kwargs)
            finally:
                random.set_bit_generator(script_generator)

        for name in names if hasattr(common_generator, "seed_seq") else ():  # since NumPy 1.25
            self._wrap(owner, name, draw)

    def _seed_random_split(self, module: Any) -> None:
        """Patch PyTorch's ``random_split`` to use the seeds 0, 1, 2 and so on, so that all machines split alike.

        A script that passes a generator, or has seeded PyTorch, keeps its own numbers.
        """
        torch = sys.modules["torch"]  # it is still being imported, and can't make a generator yet
        seed_at_import = torch.default_generator.initial_seed()
        seeds = itertools.count()

        def split(original: Callable[..., object], *args: object, **kwargs: object) -> object:
            if len(args) < 3 and torch.initial_seed() == seed_at_import:
                kwargs.setdefault("generator", torch.Generator().manual_seed(next(seeds)))
            return original(*args, **kwargs)

        self._wrap(module, "random_split", split)

    def _seed_fit(self, module: Any) -> None:
        """In a shared job, patch ``fit`` of sentence-transformers to first seed NumPy and PyTorch if they are unseeded.

        ``fit`` reads its shuffled loaders into a dataset, just before its trainer seeds the global generators.
        """

        def fit(original: Callable[..., object], *args: object, **kwargs: object) -> object:
            _seed_numpy_if_unseeded(contextlib.ExitStack(), 0)
            torch = sys.modules["torch"]
            if torch.initial_seed() >= 2**32:  # a seed from the system has 64 bits
                torch.default_generator.manual_seed(0)
            return original(*args, **kwargs)

        for cls in (module.SentenceTransformer, module.CrossEncoder):
            if self._is_job and hasattr(cls, "fit"):
                self._wrap(cls, "fit", fit)

    def _seed_step_estimate(self, module: Any) -> None:
        """Patch Axolotl's estimate of the total steps to run with a fixed PyTorch seed.

        Axolotl counts its steps in a random packing, before it applies its seed. So each start would differ.
        """

        def count(original: Callable[..., object], *args: object, **kwargs: object) -> object:
            torch = importlib.import_module("torch")
            with torch.random.fork_rng(devices=[]):
                torch.default_generator.manual_seed(0)
                return original(*args, **kwargs)

        if hasattr(module, "calculate_total_num_steps"):
            self._wrap(module, "calculate_total_num_steps", count)


def _seed_numpy_if_unseeded(undo: contextlib.ExitStack, seed: int) -> None:
    """Replace NumPy's global generator with a new one from ``seed``, if it is still seeded by the system.

    Closing ``undo`` puts the previous generator back.
    """
    random = importlib.import_module("numpy.random")
    generator = random.get_bit_generator() if hasattr(random, "get_bit_generator") else None
    # The system's entropy has 128 bits, and a seed of ours at most 32.
    if getattr(getattr(generator, "seed_seq", None), "entropy", 0) >= 2**32:
        undo.callback(random.set_bit_generator, generator)
        random.set_bit_generator(random.MT19937(seed))
