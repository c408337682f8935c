"""Reads and writes the script's own variables that a hand-written loop has named in :meth:`Session.split`."""

import copy
import ctypes
import inspect
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import PurePath
from types import FrameType
from typing import Any, Self

from gradientmail_core.adapters.plain_values import encode_value
from gradientmail_core.errors import ConfigurationError


@dataclass(frozen=True, slots=True)
class LoopNames:
    """The checked arguments of :meth:`Session.split` that describe the script's variables and its validation.

    Attributes:
        kept: The names of all variables that the run keeps: those of ``keep=`` and of ``best=``.
        best: The names of the variables that hold a best score.
        counter: The name of the variable that counts optimizer steps, if any.
        every: The steps between two validations; None if the loop doesn't validate at a fixed interval of steps.
    """

    kept: tuple[str, ...]
    best: tuple[str, ...]
    counter: str | None
    every: int | None

    @classmethod
    def parse(cls, keep: object, best: object, counter: object, every: int | None) -> Self:
        """Build the names from the arguments of ``split``. Raises :class:`ConfigurationError` for an invalid one."""
        scores = _parse_names("best", best)
        counters = _parse_names("counter", () if counter is None else counter)
        if len(counters) > 1:
            raise ConfigurationError(f"counter is {counter!r}.", "Name one, and compute the others from it.")
        if every is not None and (type(every) is not int or every < 1):
            raise ConfigurationError(f"every is {every!r}.", "Use a whole number of steps from 1.")
        return cls((*_parse_names("keep", keep), *scores), scores, next(iter(counters), None), every)


def _parse_names(argument: str, value: object) -> tuple[str, ...]:
    """Return the variable names in a list, or in a string that separates them with spaces or commas.

    Raises :class:`ConfigurationError`, which quotes the name of the ``argument``, for any other value.
    """
    names = value.replace(",", " ").split() if isinstance(value, str) else value
    if not isinstance(names, list | tuple) or not all(map(_is_name, names)):
        raise ConfigurationError(
            f"{argument} is {value!r:.80}, but takes the names of variables.",
            f'Write them in quotes, such as {argument}="name" or {argument}="self.name".',
        )
    return tuple(names)


def _is_name(name: object) -> bool:
    """Return whether ``name`` is a Python identifier, or several joined by dots."""
    return isinstance(name, str) and all(part.isidentifier() for part in name.split("."))


class LoopVariables:
    """Reads and writes the local and global variables of a running function, by name.

    A name may have dots, as in ``self.history``. After a dot comes an attribute, or a dictionary's key. If ``frame`` is
    None, there are no variables.
    """

    def __init__(self, frame: FrameType | None) -> None:
        self._frame = frame

    def has(self, name: str) -> bool:
        """Return whether the variable exists and has a value."""
        try:
            self.get(name)
        except ConfigurationError:
            return False
        return True

    def get(self, name: str) -> Any:
        """Return the value of a variable. Raises :class:`ConfigurationError` if it has none."""
        root, *path = name.split(".")
        try:
            value = self._find_scope(root)[root]
            for part in path:
                value = value[part] if isinstance(value, dict) else getattr(value, part)
        except (KeyError, AttributeError):
            raise ConfigurationError(
                f"split() names `{name}`, which has no value when the loop begins.",
                "Set it before the loop, in the function that calls split(). Leave out names that your loop lacks.",
            ) from None
        return value

    def set(self, name: str, value: object) -> None:
        """Assign to a local or global variable of the function, or with a dotted name to an attribute or key."""
        path, _, last = name.rpartition(".")
        if not path:
            self._find_scope(name)[name] = value
            if sys.version_info < (3, 13):  # f_locals is a copy there, which a debugger writes back like this
                ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self._frame), ctypes.c_int(0))

            return
        owner = self.get(path)
        if isinstance(owner, dict):
            owner[last] = value
        else:
            setattr(owner, last, value)

    def read(self, names: Sequence[str]) -> dict[str, Any]:
        """Return the values of these variables by name, without copying them.

        An object, such as an early stopper, is replaced by its plain attributes, with names like ``stopper.counter``.
        """
        values: dict[str, Any] = {}
        for name in names:
            value = self.get(name)
            if _is_state_holder(value):
                attributes = vars(value).items()
                values |= {f"{name}.{key}": attribute for key, attribute in attributes if _is_state(attribute)}
            else:
                values[name] = value
        return values

    def write(self, names: Sequence[str], values: Mapping[str, object]) -> None:
        """Set these variables to copies of ``values``, which :meth:`read` has returned on any machine.

        Lists and dictionaries are changed in place. A variable that is missing from ``values`` stays as it is.
        """
        for name, current in self.read(names).items():
            if name not in values:
                continue
            value = copy.deepcopy(values[name])
            if isinstance(current, list) and isinstance(value, list):  # the script may have another name for it
                current[:] = value
            elif isinstance(current, dict) and isinstance(value, dict):
                current.clear()
                current.update(value)
            else:
                self.set(name, value)

    def describe(self, names: Sequence[str]) -> dict[str, object]:
        """Return an encoded copy of each variable, to detect changes. Values that can't be stored are left out."""
        encodings = {}
        for name, value in self.read(names).items():
            with suppress(ValueError, RecursionError):
                encodings[name] = encode_value(value)
        return encodings

    def _find_scope(self, name: str) -> dict[str, Any]:
        """Return the function's locals if ``name`` is one of its local variables, and otherwise its globals."""
        if self._frame is None:
            return {}
        local_values = self._frame.f_locals
        code = self._frame.f_code
        is_local = name in local_values or name in code.co_varnames or name in code.co_cellvars
        return local_values if is_local else self._frame.f_globals


class LoopCounter:
    """Keeps the script's own step counter, such as ``global_step``, equal to the steps of all machines.

    Args:
        name: The name of the script's variable. If it is None, all methods do nothing.
        variables: The variables of the function that has called ``split``.
        start: The job's step for which the counter's initial value stands.

    Attributes:
        offset: The counter's value minus the job's step, such as 1 for a script that counts from 1.
    """

    def __init__(self, name: str | None, variables: LoopVariables, start: int) -> None:
        self._name = name
        self._variables = variables
        self._loop_variables = variables
        """The variables of the function that increments the counter."""
        self._start = start
        self._shown: int | None = None
        self.offset = 0

    def read_in(self, frame: FrameType | None) -> None:
        """Note the function that iterates over the batches, so that its own copy of the counter is set too.

        That function may have got the counter as an argument of the same name.
        """
        if self._name is not None:
            inner = LoopVariables(frame)
            self._loop_variables = inner if inner.has(self._name) else self._variables

    def show(self, steps: int) -> None:
        """Set the script's counter variable to the value that stands for ``steps`` steps of the job.

        The first call computes ``offset``, and raises :class:`ConfigurationError` if the variable isn't an integer.
        """
        if self._name is None:
            return
        if self._shown is None:
            initial = self._variables.get(self._name)
            if not isinstance(initial, int):
                raise ConfigurationError(f"The counter `{self._name}` is {initial!r:.80}.", "Name a whole number.")
            self.offset = initial - self._start
        self._shown = steps + self.offset
        self._variables.set(self._name, self._shown)
        self._loop_variables.set(self._name, self._shown)

    def shift(self, steps: int) -> None:
        """Add ``steps`` to the script's counter. Use this within a step, which the script may have counted already."""
        if self._name is not None:
            self._loop_variables.set(self._name, self._loop_variables.get(self._name) + steps)

    def check_step(self) -> None:
        """Raise :class:`ConfigurationError` if the script has added more than 1 to its counter since :meth:`show`."""
        if (
            self._name is not None
            and self._shown is not None
            and self._loop_variables.get(self._name) > self._shown + 1
        ):
            raise ConfigurationError(
                f"The counter `{self._name}` grows by more than 1 in an optimizer step.",
                "Leave counter= out, and compute the variable from loader.position in each step.",
            )


def _is_state_holder(value: object) -> bool:
    """Return whether a value is kept through its attributes, as an early stopper is. Models and tensors aren't."""
    is_data = isinstance(value, Mapping) or hasattr(value, "shape") or hasattr(value, "parameters")
    return hasattr(value, "__dict__") and not is_data


def _is_state(attribute: object) -> bool:
    """Return whether the run keeps an object's attribute: it must be plain data, and neither a string nor a path."""
    try:
        encode_value(attribute)
    except (ValueError, RecursionError):
        return False
    return not isinstance(attribute, str | PurePath)  # a path belongs to its machine


def read_running_variables() -> dict[str, object]:
    """Return the variables of the script's running function, such as ``train_one_epoch``, and of its caller."""
    variables: dict[str, object] = {}
    frames: list[FrameType] = []
    frame = inspect.currentframe()
    while frame is not None and len(frames) < 2:
        is_ours = str(frame.f_globals.get("__name__")).startswith(("gradientmail_", "contextlib"))
        if not is_ours and not frame.f_code.co_flags & inspect.CO_GENERATOR:  # a progress bar is a generator
            frames.append(frame)
        frame = frame.f_back
    for frame in reversed(frames):
        variables |= {**frame.f_globals, **frame.f_locals}
        if sys.version_info < (3, 13) and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
            frame.f_locals.clear()  # it is a copy there, which would keep a step's outputs in the GPU's memory
    return variables


def find_caller() -> FrameType:
    """Return the frame of the script's function that calls ``split``."""
    frame = sys._getframe()
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith("gradientmail_"):
        frame = frame.f_back
    return frame
