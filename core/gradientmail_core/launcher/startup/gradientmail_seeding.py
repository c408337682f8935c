"""Seeds the global generators that the script hasn't, so that all machines build the same data and model.

A seed is a hash of the start's own random number, and of where the command is: in which process, and at which *place*
in it. The places are the start, each new layer, and each shuffle or split. So nothing depends on what was drawn before
the last place, which a cache may have skipped.

Like the hooks, this needs only the standard library of Python 3.7.

Special cases (Data):

* ``gradientmail run`` seeds unseeded generators again at each new layer, and at each shuffle or split of ``datasets``,
  scikit-learn, pandas, ``random``, NumPy or ``random_split``. Moving such a line keeps its result, and editing it gives
  another. Seed other draws, such as ``torch.randperm``, if a cache may skip code before them.
* A random name or port is then equal on all machines, too. Take it from ``uuid`` or ``secrets``.
* With ``--no-own-order``, only shuffles and splits are equal on all machines, and with ``--no-split-work`` only splits.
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
SPLITS = ("datasets.arrow_dataset", "sklearn.model_selection._split", "torch.utils.data.dataset")
"""The modules whose functions must give all machines the same result even if each makes all steps."""
TORCH_MARK = 0x6D61696C
"""The upper 32 bits of our seeds for PyTorch. They tell our seeds from a script's, also after ``fork_rng``."""
_NOT_CODE = re.compile(r"""\s|"[^"]*"|'[^']*'|#.*""")


class Seeding:
    """Seeds the global generators of Python, NumPy and PyTorch alike on all machines, unless the script seeds them.

    The launcher's hooks create one at the start of each Python process. It seeds a generator at its import. Outside of
    training, it seeds again at each *place*: a new parameter of a layer, or a shuffle or split of data.

    Args:
        wrap: ``wrap(owner, name, around)`` replaces a function with one that calls ``around(original, ...)``.
        is_training: Returns whether this process is in a run right now.
        folder: The folder in which the command's processes claim their numbers; empty if there is none.
        seeds: The start's own random number. Empty in a mailbox that the user has named, where machines start apart.

    Attributes:
        changes: For each module name, the function that patches it. The import hooks call these.
    """

    def __init__(self, wrap: Callable[..., None], is_training: Callable[[], bool], folder: str, seeds: str) -> None:
        self._seeds = seeds
        self._wrap = wrap
        self._is_training = is_training
        self._visits: Counter[str] = Counter()
        self._seeders: dict[str, Callable[[bytes], object]] = {}
        self._seeded_by_script: set[str] = set()
        self._last_shuffle: tuple[object, str] = (None, "")  # the generator's state before it, and its place

        # Processes of one command, such as workers, must get different seeds.
        self._first_rank = _find_rank()
        self._program = _name_program()
        self._claimed_path = _claim_number(folder, f"{self._program}-{self._first_rank}")
        number = self._claimed_path.rpartition("-")[2]
        is_first = number in ("", "0") and "--multiprocessing-fork" not in getattr(sys, "argv", ())
        self._process_label = "" if is_first else f"{self._program} {number}"
        self._child_label = ""

        has_own_data = os.environ.get("GRADIENTMAIL_OWN_ORDER", "").strip().lower() in ("0", "false", "no", "off")
        # Only a job with common data gives each step its own noise. Otherwise the machines' noise must differ.
        self._is_job = os.environ.get("GRADIENTMAIL_SPLIT_WORK") == "1"
        self._machine_salt = os.urandom(8).hex() if has_own_data or not self._is_job else ""
        self.changes: dict[str, Callable[[Any], None]] = dict.fromkeys([TORCH, *SHUFFLES], self._patch_module)
        if hasattr(os, "register_at_fork"):
            os.register_at_fork(before=self._name_fork, after_in_child=self._enter_fork)

    def free_number(self) -> None:
        """Release the number that sets this process's seeds apart from those of other starts of the same program.

        Call this at the join. If the command starts the program again, as after a crash, it gets the same number, and
        so the same data.
        """
        with contextlib.suppress(OSError):
            os.rmdir(self._claimed_path)
        self._claimed_path = ""

    def _patch_module(self, module: Any) -> None:
        """Patch a module that was just imported: seed its global generator, if it has one, and wrap its shuffles."""
        name = module.__name__
        if name == TORCH:
            self._watch_torch(module)
        elif name in (PYTHON, NUMPY):
            seed = module.seed
            self._seeders[name] = seed if name == PYTHON else functools.partial(_seed_numpy, seed)
            self._wrap(module, "seed", functools.partial(self._note_seed, name))
            self._seed(name, "start")
        generator, *paths = SHUFFLES.get(name, [""])
        for path in paths if self._is_job or name in SPLITS else ():
            class_name, _, function_name = path.rpartition(".")
            owner = getattr(module, class_name) if class_name else module
            self._wrap(owner, function_name, functools.partial(self._shuffle, generator))

    def _watch_torch(self, torch: Any) -> None:
        """Seed PyTorch now, and again whenever a module registers a parameter outside of training.

        Generators that the script has seeded since then are left alone.
        """

        def seed(data: bytes) -> None:
            gpu_generators = torch.cuda.default_generators if torch.cuda.is_initialized() else ()
            for generator in (torch.default_generator, *gpu_generators):
                if generator.initial_seed() >> 32 == TORCH_MARK:
                    generator.manual_seed(_make_torch_seed(data))

        def begin_layer(layer: object, name: str, parameter: Any) -> None:
            if not self._is_training():
                shape = () if torch.nn.parameter.is_lazy(parameter) else tuple(parameter.shape)
                self._seed(TORCH, self._count_visit(f"{type(layer).__name__}.{name}{shape}"))

        self._seeders[TORCH] = seed
        torch.manual_seed(_make_torch_seed(self._make_seed("start")))
        if hasattr(torch.nn.modules.module, "register_module_parameter_registration_hook"):  # since PyTorch 2.0
            torch.nn.modules.module.register_module_parameter_registration_hook(begin_layer)

    def _note_seed(self, generator: str, original: Callable[..., object], *args: object, **kwargs: object) -> None:
        """Stand in for ``random.seed`` or ``numpy.random.seed``: call it, and record that the script has set a seed.

        A call without a seed undoes that record. Calls from our own adapters don't count.

        Args:
            generator: The name of the generator's module.
            original: The wrapped ``seed`` function.
        """
        original(*args, **kwargs)
        if sys._getframe(2).f_globals.get("__name__", "").startswith("gradientmail_core.adapters"):
            return  # they put the state back
        if all(argument is None for argument in (*args, *kwargs.values())):
            self._seeded_by_script.discard(generator)
        else:
            self._seeded_by_script.add(generator)

    def _shuffle(self, source: str, original: Callable[..., object], *args: object, **kwargs: object) -> object:
        """Call a shuffle or split function with a seed from its line of code, so that all machines get the same result.

        Afterwards, the generator gets a seed that differs between ranks again. During training, or if the script has
        seeded the generator, the function is only called.

        Args:
            source: The name of the module whose global generator the function draws from.
            original: The wrapped function.
        """
        # The parameter isn't called `generator`, because kwargs may have that name, as for random_split.
        if source in self._seeded_by_script or self._is_training():
            return original(*args, **kwargs)
        state = _read_state(source)
        if state != self._last_shuffle[0]:  # a script restores the state to shuffle its labels like its inputs
            self._last_shuffle = (state, self._count_visit(_describe_line(sys._getframe(2))))
        place = self._last_shuffle[1]
        self._seed(source, place, is_for_data=True)
        try:
            return original(*args, **kwargs)
        finally:
            self._seed(source, place)

    def _seed(self, generator: str, place: str, is_for_data: bool = False) -> None:
        """Seed one global generator for a place in the script.

        Args:
            generator: The name of its module, such as ``"numpy.random"``.
            place: Describes the point that the script has reached, such as ``"start"``.
            is_for_data: Whether the seed is for a shuffle or split, and so must be equal on all ranks.
        """
        self._seeders[generator](self._make_seed(place, is_for_data))

    def _make_seed(self, place: str, is_for_data: bool = False) -> bytes:
        """Return a seed of 8 bytes: a hash of this process's identity and of a ``place`` in the script.

        With ``is_for_data``, all ranks and machines get the same seed, because they exchange only indices. All their
        other seeds depend on the program and the rank too.
        """
        rank = _find_rank()
        process = self._process_label if rank == self._first_rank else ""  # a worker has become a rank
        non_data_parts = () if is_for_data else (self._machine_salt, self._program, rank or "0")
        return hashlib.blake2s(f"{self._seeds}{(process, place, non_data_parts)}".encode(), digest_size=8).digest()

    def _count_visit(self, place: str) -> str:
        """Count one more visit to a place in the script, and return the place with that count, so that seeds differ."""
        self._visits[place] += 1
        return f"{place} {self._visits[place]}"

    def _name_fork(self) -> None:
        """Before a fork, derive a reproducible identity for the child process, from which its seeds will be made."""
        self._child_label = self._make_seed(self._count_visit("fork")).hex()

    def _enter_fork(self) -> None:
        """In a forked child, take on the identity that the parent has derived, so that later seeds differ from its."""
        self._process_label = self._child_label
        self._first_rank = _find_rank()


def _seed_numpy(seed: Callable[[list[int]], None], data: bytes) -> None:
    """Seed NumPy's global generator with the bytes ``data``, through its unpatched function ``seed``, and draw once."""
    seed(list(data))
    sys.modules[NUMPY].random()  # `datasets` reads one word of the state, which is the same right after any such seed


def _make_torch_seed(data: bytes) -> int:
    """Return a 64-bit seed for PyTorch: four bytes of ``data``, below the bits that mark the seed as ours."""
    return TORCH_MARK << 32 | int.from_bytes(data[:4], "little")


def _read_state(generator: str) -> object:
    """Return the state of the global generator of the module with this name, in a form that ``==`` can compare."""
    module = importlib.import_module(generator)  # NumPy loads its generator at the first use
    if generator == PYTHON:
        return module.getstate()
    if generator == TORCH:
        return module.get_rng_state().tolist()
    state = module.get_state(legacy=False)["state"]
    return [value.tobytes() if hasattr(value, "tobytes") else value for value in state.values()]


def _describe_line(frame: FrameType) -> str:
    """Return the source line that a frame is executing, without whitespace, string literals and comments.

    A seed must not depend on the line's number or its strings: a bug fix moves lines, and machines have other paths.
    """
    return _NOT_CODE.sub("", linecache.getline(frame.f_code.co_filename, frame.f_lineno))


def _find_rank() -> str:
    """Return this process's rank as a string, from ``torch.distributed`` or the environment; empty without one."""
    distributed: Any = sys.modules.get("torch.distributed.distributed_c10d")
    if hasattr(distributed, "get_rank") and distributed.is_initialized():
        return str(distributed.get_rank())
    names = ("RANK", "LOCAL_RANK", "OMPI_COMM_WORLD_RANK", "PMI_RANK")
    return next(filter(None, map(os.environ.get, names)), "")


def _name_program() -> str:
    """Return the name of this program: ``train`` for both ``python src/train.py`` and ``python -m src.train``."""
    words: list[str] = getattr(sys, "argv", [""])
    if words[0] == "-m":  # Python hasn't found the module yet
        return str(getattr(sys, "orig_argv", words)[-len(words)]).rpartition(".")[2]
    return os.path.splitext(os.path.basename(words[0]))[0]


def _claim_number(folder: str, name: str) -> str:
    """Create the first directory ``folder/name-N`` that doesn't exist, and return its path.

    That gives each start of a program, such as a worker, its own number N. Returns an empty string if ``folder`` is
    empty or can't be written.
    """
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
