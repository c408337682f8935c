"""Gives a still run random numbers that depend on the sample, and not on the machine or on earlier steps."""

from __future__ import annotations

import contextlib
import copy
import functools
import importlib
import sys
import zlib
from collections.abc import Callable, Iterator
from typing import Any

from .hooks import around

_END = object()


class Seeds:
    """Makes a still run's random numbers the same on each machine, by seeding wherever the script's code is entered.

    A still run holds the weights fixed, and compares each step's gradient. Through the seeding, all epochs have one
    order, unless the sampler is told their number. ``changes`` maps a module's name to the function that patches it.

    Args:
        is_active: Whether this is a still run. Otherwise ``reset`` and ``seed_passes`` do nothing.
        is_shared: Whether the machine shares a job.
    """

    def __init__(self, is_active: bool, is_shared: bool) -> None:
        self._is_shared = is_shared
        self._is_active = is_active
        self._seeded_classes: set[type] = set()
        self._has_begun = False
        self._generators: dict[int, tuple[object, list[Any]]] = {}
        self.changes: dict[str, Callable[[Any], None]] = {
            "random": lambda module: module.seed(0),
            "numpy.random": self._seed_numpy,
            "torch": self._seed_torch,
            "mlx.nn": lambda _: sys.modules["mlx.core"].random.seed(0),
            "transformers.trainer_callback": lambda module: self._seed_calls(module.CallbackHandler, "call_event"),
            "lightning.pytorch": self._seed_lightning,
            "pytorch_lightning": self._seed_lightning,
            "gradientmail_core.session.driver.data": _drop_step_seeds,
        }

    def reset(self, key: object = None) -> None:
        """In a still run, seed the global random generators of Python, NumPy and the framework from ``key``."""
        if self._is_active:
            states = _import_random_states()
            for generator in states.list_python_generators() + states.list_model_generators():
                generator.seed(_make_seed(key))

    def begin_training(self) -> None:
        """Note that training has begun. From now on, a new NumPy generator without a seed gets a reproducible one."""
        self._has_begun = True

    def iterate(self, begin: Callable[[], Any], owner: object = None) -> Iterator[Any]:
        """Return an iterator over ``begin()`` with its own random state, which starts from a fixed seed.

        Args:
            begin: Returns the iterable, such as a sampler's.
            owner: An object whose own random generators are seeded too.
        """
        state = _make_state(None, self._find_generators(owner))
        with state:
            items = iter(begin())

        def read() -> Iterator[Any]:
            while True:
                with state:
                    item = next(items, _END)
                if item is _END:
                    return
                yield item

        return read()

    def seed_passes(self, data: object) -> None:
        """In a still run, patch the class of ``data``, so that each pass over it draws the same random numbers.

        That is for samplers, and for loaders of the script's own class. Iterators, ``DataLoader`` and GradientMail's
        classes are left alone.
        """
        cls = type(data)
        is_ours = cls.__module__.startswith("gradientmail")
        is_loader = any(base.__name__ == "DataLoader" for base in cls.__mro__)  # its parts are seeded
        if not self._is_active or cls in self._seeded_classes:
            return
        if is_ours or is_loader or hasattr(cls, "__next__"):
            return
        self._seeded_classes.add(cls)
        with contextlib.suppress(TypeError, AttributeError):  # a list, for example
            around(cls, "__iter__")(lambda original_fn, data: self.iterate(lambda: original_fn(data), data))

    def _find_generators(self, owner: object) -> list[Any]:
        """Return the random generators that a dataset, sampler or collator refers to. The result is cached."""
        if type(owner).__module__ == "torch.utils.data.sampler":  # it doesn't use those of its dataset
            owner = getattr(owner, "generator", None)
        if id(owner) not in self._generators:
            self._generators[id(owner)] = (owner, _import_random_states().find_own_generators(owner))
        return self._generators[id(owner)][1]

    def _seed_calls(self, owner: object, name: str) -> None:
        """Patch ``owner.name`` to reset the global random generators before each call."""

        @around(owner, name)
        def call(original_fn: Any, *args: Any, **kwargs: Any) -> Any:
            self.reset()
            return original_fn(*args, **kwargs)

    def _seed_numpy(self, module: Any) -> None:
        """Seed NumPy, and patch ``default_rng`` so that an unseeded generator made during training is reproducible."""
        module.seed(0)

        @around(module, "default_rng")
        def create(original_fn: Any, seed: object = None) -> Any:
            # Before the training, such a generator would make other data on each real machine, which must show.
            return original_fn(module.randint(2**31) if seed is None and self._has_begun else seed)

    def _seed_lightning(self, module: Any) -> None:
        """Patch Lightning to reset the seeds before each hook, and to seed each pass over a custom loader."""
        for name in ("callback_hooks", "lightning_module_hook", "lightning_datamodule_hook"):
            self._seed_calls(module.trainer.call, f"_call_{name}")

        @around(module.utilities.combined_loader.CombinedLoader, "__init__")
        def combine(original_fn: Any, loaders: Any, *args: Any, **kwargs: Any) -> None:
            original_fn(loaders, *args, **kwargs)
            for loader in loaders.flattened:
                self.seed_passes(loader)

    def _seed_torch(self, torch: Any) -> None:
        """Seed PyTorch, and patch ``DataLoader`` so that samplers and batches draw the same numbers on each machine.

        A batch is seeded from its indices. A stream gets one random state for each worker.
        """
        torch.manual_seed(0)
        data = torch.utils.data
        self._seeded_classes |= {data.BatchSampler, data.SequentialSampler}  # they draw nothing
        self.seed_passes(data.RandomSampler([None]))

        @around(data.DataLoader, "__init__")
        def create(original_fn: Any, loader: Any, *args: Any, **kwargs: Any) -> None:
            original_fn(loader, *args, **kwargs)
            for sampler in (loader.sampler, loader.batch_sampler):
                self.seed_passes(sampler)
                self.seed_passes(getattr(sampler, "sampler", None))

        @around(data.dataloader._DatasetKind, "create_fetcher")
        def create_fetcher(
            original_fn: Any, kind: int, dataset: object, has_batches: bool, collate: object, *args: Any
        ) -> Any:
            self._has_begun = True
            own_generators = self._find_generators(dataset) + self._find_generators(collate)
            stream_state = _make_state(getattr(data.get_worker_info(), "id", 0), own_generators)
            if self._is_shared and has_batches and getattr(dataset, "n_shards", 0) > 1:
                collate = functools.partial(_collate_twice, collate, own_generators)
            with stream_state:
                fetcher = original_fn(kind, dataset, has_batches, collate, *args)

            @around(fetcher, "fetch")
            def fetch(original_fn: Any, indices: object) -> Any:
                is_stream = isinstance(dataset, data.IterableDataset)
                with stream_state if is_stream else _make_state(_to_plain(indices), own_generators):
                    return original_fn(indices)

            return fetcher


def _collate_twice(collate: Any, own_generators: list[Any], rows: object) -> object:
    """Collate the rows, after one extra call on a copy, which exposes a collator that remembers its calls.

    A real job divides a stream with shards, so its collator gets another number of calls. In a still run, all machines
    read the whole stream, which would hide that.
    """
    with _make_state(None, own_generators):
        collate(copy.deepcopy(rows))
    return collate(rows)


def _drop_step_seeds(module: Any) -> None:
    """Turn off the job's own seeding of each step's data, which would replace the still run's seeds."""
    module.OwnRandomState = lambda *_: contextlib.nullcontext()


def _make_state(key: object, own_generators: list[Any]) -> Any:
    """Return a context within which the global generators for data are seeded from ``key``.

    The context keeps their state between uses, and restores the outer one at each exit.

    Args:
        own_generators: A dataset's own generators. They get the seed 0, because they must be equal in its workers.
    """
    states = _import_random_states()
    global_generators = states.list_data_generators()
    with states.preserved(own_generators + global_generators):
        for generator in own_generators:
            generator.seed(0)
        for generator in global_generators:
            generator.seed(_make_seed(key))
        return states.OwnRandomState(own_generators + global_generators)


def _to_plain(indices: Any) -> object:
    """Convert indices, such as a tensor or a range, to nested lists of numbers. A job passes them on in that form."""
    indices = indices.tolist() if hasattr(indices, "tolist") else indices
    return [_to_plain(item) for item in indices] if isinstance(indices, (list, tuple, range)) else indices


def _make_seed(key: object) -> int:
    """Return a 32-bit seed from the ``repr`` of ``key``."""
    return zlib.crc32(repr(key).encode())


def _import_random_states() -> Any:
    """Import GradientMail's module for random states, only when it is needed, and return it."""
    return importlib.import_module("gradientmail_core.adapters.data.random_states")
