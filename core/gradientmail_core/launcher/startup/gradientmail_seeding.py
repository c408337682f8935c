"""Seeds the global generators that the script hasn't, so that all machines build the same data and the same model.

A seed says where the command is: in which process, and at which place in it. The places are the start, each new layer,
and each shuffle or split. So nothing depends on what was drawn before the last place, which a cache may have skipped.

Like the hooks, this needs only the standard library of Python 3.7.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import importlib
import itertools
import linecache
import os
import re
import sys
from collections import Counter
from collections.abc import Callable
from types import FrameType
from typing import Any

PYTHON = "random"
NUMPY = "numpy.random"
TORCH = "torch"
SHUFFLES = {
    "datasets.arrow_dataset": (NUMPY, "Dataset.train_test_split", "Dataset.shuffle"),
    "sklearn.model_selection._split": (NUMPY, "train_test_split"),
    "torch.utils.data.dataset": (TORCH, "random_split"),
    PYTHON: (PYTHON, "shuffle", "sample"),
    NUMPY: (NUMPY, "shuffle", "permutation"),
    "pandas.core.generic": (NUMPY, "NDFrame.sample"),
    "sklearn.utils": (NUMPY, "shuffle"),
}
"""For each module, the generator that its functions draw from, and their names."""
TORCH_MARK = 0x6D61696C
"""The upper half of our seeds for PyTorch. It tells them from a script's, also after ``fork_rng``."""
_NOT_CODE = re.compile(r"""\s|"[^"]*"|'[^']*'|#.*""")


class Seeding:
    """``changes`` are for the import hooks. ``folder`` is one for the whole command, and may be empty."""

    def __init__(self, wrap: Callable[..., None], is_training: Callable[[], bool], folder: str) -> None:
        self._wrap = wrap
        self._is_training = is_training
        self._visits: Counter[str] = Counter()
        self._seeders: dict[str, Callable[[bytes], object]] = {}
        self._seeded_by_script: set[str] = set()
        self._last_shuffle: tuple[object, str] = (None, "")
        self._first_rank = _find_rank()
        self._program = _name_program()
        self._claim = _claim_number(folder, f"{self._program}-{self._first_rank}")
        number = self._claim.rpartition("-")[2]
        is_first = number in ("", "0") and "--multiprocessing-fork" not in getattr(sys, "argv", ())
        self._process = "" if is_first else f"{self._program} {number}"
        self._fork = ""
        has_own_data = os.environ.get("GRADIENTMAIL_OWN_ORDER", "").strip().lower() in ("0", "false", "no", "off")
        # Only a job with common data gives each step its own noise. Otherwise the machines' noise must differ.
        self._machine = os.urandom(8).hex() if has_own_data else ""
        self.changes: dict[str, Callable[[Any], None]] = dict.fromkeys([TORCH, *SHUFFLES], self._watch)
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(before=self._name_fork, after_in_child=self._enter_fork)

    def free_number(self) -> None:
        """Call this at the join. If the command starts this program again, as after a crash, it gets the same data."""
        with contextlib.suppress(OSError):
            os.rmdir(self._claim)
        self._claim = ""

    def _watch(self, module: Any) -> None:
        name = module.__name__
        if name == TORCH:
            self._watch_torch(module)
        elif name in (PYTHON, NUMPY):
            seed = module.seed
            self._seeders[name] = seed if name == PYTHON else functools.partial(_seed_numpy, seed)
            self._wrap(module, "seed", functools.partial(self._note_seed, name))
            self._seed(name, "start")
        generator, *paths = SHUFFLES.get(name, [""])
        for path in paths:
            kind, _, function = path.rpartition(".")
            owner = getattr(module, kind) if kind else module
            self._wrap(owner, function, functools.partial(self._shuffle, generator))

    def _watch_torch(self, torch: Any) -> None:
        def seed(data: bytes) -> None:
            of_gpus = torch.cuda.default_generators if torch.cuda.is_initialized() else ()
            for generator in (torch.default_generator, *of_gpus):
                if generator.initial_seed() >> 32 == TORCH_MARK:
                    generator.manual_seed(_mark(data))

        def begin_layer(layer: object, name: str, parameter: Any) -> None:
            if not self._is_training():
                shape = () if torch.nn.parameter.is_lazy(parameter) else tuple(parameter.shape)
                self._seed(TORCH, self._visit(f"{type(layer).__name__}.{name}{shape}"))

        self._seeders[TORCH] = seed
        torch.manual_seed(_mark(self._make_seed("start")))
        if hasattr(torch.nn.modules.module, "register_module_parameter_registration_hook"):  # since PyTorch 2.0
            torch.nn.modules.module.register_module_parameter_registration_hook(begin_layer)

    def _note_seed(self, generator: str, stock: Callable[..., object], *args: object, **kwargs: object) -> None:
        stock(*args, **kwargs)
        if sys._getframe(2).f_globals.get("__name__", "").startswith("gradientmail_core.adapters"):
            return  # they put the state back
        if all(one is None for one in (*args, *kwargs.values())):
            self._seeded_by_script.discard(generator)
        else:
            self._seeded_by_script.add(generator)

    def _shuffle(self, source: str, stock: Callable[..., object], *args: object, **kwargs: object) -> object:
        if source in self._seeded_by_script or self._is_training():
            return stock(*args, **kwargs)
        state = _read_state(source)
        if state != self._last_shuffle[0]:  # a script restores the state to shuffle its labels like its inputs
            self._last_shuffle = (state, self._visit(_describe_line(sys._getframe(2))))
        place = self._last_shuffle[1]
        self._seed(source, place, is_for_data=True)
        try:
            return stock(*args, **kwargs)
        finally:
            self._seed(source, place)

    def _seed(self, generator: str, place: str, is_for_data: bool = False) -> None:
        self._seeders[generator](self._make_seed(place, is_for_data))

    def _make_seed(self, place: str, is_for_data: bool = False) -> bytes:
        """Ranks share the seeds for data, because they exchange only indices. All their other numbers differ."""
        rank = _find_rank()
        process = self._process if rank == self._first_rank else ""  # a worker has become a rank
        own = () if is_for_data else (self._machine, self._program, rank or "0")
        return hashlib.blake2s(repr((process, place, own)).encode(), digest_size=8).digest()

    def _visit(self, place: str) -> str:
        self._visits[place] += 1
        return f"{place} {self._visits[place]}"

    def _name_fork(self) -> None:
        self._fork = self._make_seed(self._visit("fork")).hex()

    def _enter_fork(self) -> None:
        self._process = self._fork
        self._first_rank = _find_rank()


def _seed_numpy(seed: Callable[[list[int]], None], data: bytes) -> None:
    seed(list(data))
    sys.modules[NUMPY].random()  # `datasets` reads one word of the state, which is the same right after any such seed


def _mark(data: bytes) -> int:
    return TORCH_MARK << 32 | int.from_bytes(data[:4], "little")


def _read_state(generator: str) -> object:
    module = importlib.import_module(generator)  # NumPy loads its generator at the first use
    if generator == PYTHON:
        return module.getstate()
    if generator == TORCH:
        return module.get_rng_state().tolist()
    state = module.get_state(legacy=False)["state"]
    return [one.tobytes() if hasattr(one, "tobytes") else one for one in state.values()]


def _describe_line(frame: FrameType) -> str:
    """Leave out the line's number and its texts: a mended bug moves the lines, and machines have other paths."""
    return _NOT_CODE.sub("", linecache.getline(frame.f_code.co_filename, frame.f_lineno))


def _find_rank() -> str:
    """Return this process's rank; an empty text if it has none."""
    distributed: Any = sys.modules.get("torch.distributed.distributed_c10d")
    if hasattr(distributed, "get_rank") and distributed.is_initialized():
        return str(distributed.get_rank())
    names = ("RANK", "LOCAL_RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK")
    return next(filter(None, map(os.environ.get, names)), "")


def _name_program() -> str:
    """Return ``train`` for both ``python src/train.py`` and ``python -m src.train``."""
    words: list[str] = getattr(sys, "argv", [""])
    if words[0] == "-m":  # Python hasn't found the module yet
        return str(getattr(sys, "orig_argv", words)[-len(words)]).rpartition(".")[2]
    return os.path.splitext(os.path.basename(words[0]))[0]


def _claim_number(folder: str, name: str) -> str:
    """Create and return the first free ``folder/name-N``. Two starts of a program, such as workers, must differ."""
    for number in itertools.count() if folder else ():
        path = os.path.join(folder, f"{name}-{number}")
        try:
            os.makedirs(path)
        except FileExistsError:
            continue
        except OSError:  # a full disk must not stop the training
            break
        return path
    return ""
