"""Finds, saves and swaps random generators, so that a step or a stream can have random numbers of its own."""

import gc
import hashlib
import itertools
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

import numpy as np

SEARCHED_OBJECTS: Final = 20_000
"""The search for a dataset's generators visits no more objects than this."""
SEARCHED_ITEMS: Final = 100
"""It follows no more items of one container than this. Larger containers hold samples."""
_SEED_BYTES: Final = 4
"""NumPy's global generator takes no more."""


class Generator(NamedTuple):
    """The functions that save, restore and seed one random generator, of any library.

    Attributes:
        describe: Returns a value that depends on the script's seed. It may draw from the generator.
    """

    get_state: Callable[[], Any]
    set_state: Callable[[Any], object]
    seed: Callable[[int], object]
    describe: Callable[[], object] = lambda: None


def list_python_generators() -> list[Generator]:
    """Return the global generators of Python and NumPy."""
    return [
        Generator(random.getstate, random.setstate, random.seed, random.random),
        Generator(partial(np.random.get_state, legacy=False), np.random.set_state, np.random.seed, np.random.random),
    ]


def list_data_generators() -> list[Generator]:
    """Return the global generators that datasets use: Python's, NumPy's, and PyTorch's on the CPU if it is loaded."""
    return list_python_generators() + list_model_generators(with_devices=False)


def list_model_generators(*, with_devices: bool = True) -> list[Generator]:
    """Return the global generators of PyTorch and MLX, as far as these are imported.

    Args:
        with_devices: If False, return only PyTorch's generator on the CPU, without those of CUDA, MPS and MLX.
    """
    torch = sys.modules.get("torch")
    mlx = sys.modules.get("mlx.core")
    generators = []
    if torch is not None:
        defaults = torch.default_generator, *(torch.cuda.default_generators if with_devices else ())
        generators += [
            Generator(default.get_state, default.set_state, default.manual_seed, default.initial_seed)
            for default in defaults
        ]
        if with_devices and torch.backends.mps.is_available():
            mps = torch.mps
            generators.append(Generator(mps.get_rng_state, mps.set_rng_state, mps.manual_seed, torch.initial_seed))
    if mlx is not None and with_devices:

        def get_seed() -> int:
            high, low = mlx.random.state[0].tolist()  # MLX's state is a seed
            return int(high << 32 | low)

        generators.append(Generator(get_seed, mlx.random.seed, mlx.random.seed, get_seed))
    return generators


def find_own_generators(dataset: object) -> list[Generator]:
    """Search the objects that ``dataset`` refers to for random generators, such as those of its transforms.

    The search is breadth-first and limited. It finds generators of Python, NumPy and PyTorch.
    """
    generators = []
    queue = [dataset]
    seen = {id(dataset)}
    torch_generator = getattr(sys.modules.get("torch"), "Generator", None)
    value: Any
    for value in itertools.islice(queue, SEARCHED_OBJECTS):  # the queue grows meanwhile
        cls = type(value)
        children = list[object]()
        if cls is random.Random:
            generators.append(Generator(value.getstate, value.setstate, value.seed))
        elif cls in (np.random.RandomState, torch_generator):
            generators.append(Generator(value.get_state, value.set_state, getattr(value, "manual_seed", value.seed)))
        elif cls is np.random.Generator:
            generators.append(_wrap_bit_generator(value.bit_generator))
        elif cls is FunctionType:
            children = [value.__closure__, value.__defaults__, *map(value.__globals__.get, value.__code__.co_names)]
        elif issubclass(cls, type):
            children = [vars(value).get(name) for name in ("__getitem__", "__call__", "forward")]
        elif cls in (list, tuple, dict):
            children = list(itertools.islice(value.values() if cls is dict else value, SEARCHED_ITEMS))
        elif not issubclass(cls, ModuleType):
            children = gc.get_referents(value)[:SEARCHED_ITEMS]
        unseen = {id(part): part for part in children if id(part) not in seen}
        seen.update(unseen)
        queue += unseen.values()
    return generators


def is_generator(value: object) -> bool:
    """Return whether ``value`` is a random generator of Python, NumPy or PyTorch."""
    torch_generator = getattr(sys.modules.get("torch"), "Generator", None)
    return type(value) in (random.Random, np.random.RandomState, np.random.Generator, torch_generator)


def _wrap_bit_generator(bits: np.random.BitGenerator) -> Generator:
    """Return the functions that save, restore and seed a NumPy bit generator in place."""
    set_state = partial(setattr, bits, "state")
    return Generator(lambda: bits.state, set_state, lambda seed: set_state(type(bits)(seed).state))


def make_seed(*parts: object) -> int:
    """Return a 32-bit seed that is a hash of the ``repr`` of all ``parts``."""
    return int.from_bytes(hashlib.sha256(repr(parts).encode()).digest()[:_SEED_BYTES], "little")


@contextmanager
def preserved(generators: Sequence[Generator]) -> Iterator[None]:
    """Restore the states of ``generators`` when the context ends, whatever was drawn or seeded inside it."""
    states = [generator.get_state() for generator in generators]
    try:
        yield
    finally:
        for generator, state in zip(generators, states, strict=True):
            generator.set_state(state)


class OwnRandomState:
    """A context manager inside which the ``generators`` use a second, private state.

    The script's state is back when the context ends. The private state continues at the next entry. Entries may nest.

    Args:
        step: If None, the private state begins as a copy of the current one. Otherwise it is seeded from the script's
            seed and this number. So the processes of a node draw the same numbers if they did before, which tensor
            parallelism needs.
    """

    def __init__(self, generators: Sequence[Generator], step: int | None = None) -> None:
        self._generators = generators
        self._depth = 0
        with preserved(generators):
            if step is not None:
                for generator in generators:
                    generator.seed(make_seed(generator.describe(), step))
            self._states = [generator.get_state() for generator in generators]

    def __enter__(self) -> None:
        """Put the private states into the generators, unless this context is active already."""
        self._depth += 1
        if self._depth == 1:
            self._swap()

    def __exit__(self, *_: object) -> None:
        """Save the private states and restore the script's, when the outermost context ends."""
        self._depth -= 1
        if self._depth == 0:
            self._swap()

    def _swap(self) -> None:
        """Exchange the generators' current states with the stored ones."""
        states = self._states
        self._states = [generator.get_state() for generator in self._generators]
        for generator, state in zip(self._generators, states, strict=True):
            generator.set_state(state)
