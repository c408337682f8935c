"""Lets a script's hooks see each step of a job once, also the steps that other nodes have trained.

Special cases (Hooks):

* If a hook fails in another machine's step because it needs a forward pass, a message names it, and training continues.
* After a crash, the step counter stands still while the lost steps are trained again. Step hooks don't run then, except
  for an ``on_train_batch_start`` that changes the batch.
* Tests of the counter with ``==``, ``%`` or ``in`` inside the training step are read from your source, and this
  machine's next step sees a value that it has missed. A machine that joins after ``step == N`` runs that branch late if
  it only sets attributes, and leaves if the branch may train otherwise. TRL's ``sync_ref_model`` and LISA catch up.
* If a hook ends an epoch early, a lone machine continues without sharing, and refuses others from then on. With several
  machines, that is an error, except in the last epoch.
* Callbacks' states are stored after each evaluation, checkpoint and epoch, and when a machine with one process leaves.
"""

import dis
import inspect
import re
import traceback
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

from gradientmail_core.adapters.script_reader.step_condition import StepCondition
from gradientmail_core.plugin.attributes import do_nothing, replacing

_MISSING_DATA: Final = (ArithmeticError, AttributeError, LookupError, RuntimeError, TypeError, ValueError)
"""The errors of a hook that reads what a training step would have left, such as its outputs."""

_DEVICE_ERROR_CLASSES: Final = frozenset({"OutOfMemoryError", "AcceleratorError", "DistError"})
_DEVICE_ERROR_MESSAGES: Final = re.compile(
    r"out of memory|can't allocate memory|not enough memory|(CUDA|HIP|cuDNN|cuFFT|NCCL) error", re.IGNORECASE
)
"""MPS, the CPU's allocator, CUDA's libraries and older versions of PyTorch have no classes of their own."""


def is_device_failure(error: BaseException) -> bool:
    """Return whether ``error`` says that a device ran out of memory, failed, or lost its link to the others."""
    if not isinstance(error, RuntimeError):
        return False
    has_device_class = any(cls.__name__ in _DEVICE_ERROR_CLASSES for cls in type(error).__mro__)
    return has_device_class or bool(_DEVICE_ERROR_MESSAGES.search(str(error)))


def overrides(owner: object, hook: str, known: tuple[str, ...]) -> bool:
    """Return whether ``owner`` has a method ``hook`` that comes from the script, and not from a known library.

    Args:
        owner: A callback, a module or a trainer.
        hook: The method's name.
        known: Prefixes of the full names of known methods, such as ``"transformers."``. GradientMail's are known, too.
    """
    method = inspect.getattr_static(owner, hook, None)
    if str(getattr(getattr(method, "func", method), "__module__", "")).startswith("gradientmail_"):
        method = inspect.getattr_static(type(owner), hook, None)  # it is replaced for the moment
    name = f"{getattr(method, '__module__', '')}.{getattr(method, '__qualname__', '')}"
    return method is not None and not name.startswith((*known, "gradientmail_"))


class StepHooks:
    """Temporarily mutes or guards the script's hooks, so that they cope with steps that other nodes have trained.

    The replacements last until :meth:`release`. A plugin's callback runs first, so it can replace the hooks of the
    other callbacks just before they are called.

    Args:
        tell: Shows a message to the user.
        keep_alone: Leaves the job to one machine, for the given reason.
    """

    def __init__(self, tell: Callable[[str], None], keep_alone: Callable[[str], None]) -> None:
        self._tell = tell
        self._keep_alone = keep_alone
        self._replaced = ExitStack()
        self._last_counts: dict[str, int] = {}
        self._failures: dict[str, str] = {}

    def report_missed(self, condition: StepCondition, text: str) -> None:
        """Leave the job to one machine if a test that misses steps may change the training. Otherwise only say so."""
        (self._keep_alone if condition.may_train else self._tell)(text)

    def show_once(self, owners: Iterable[object], hook: str, count: int) -> None:
        """Mute ``hook`` of all ``owners`` until :meth:`release`, if it has already run for this step or batch.

        That happens while a node makes up for the steps of a crashed node, because the trainer's counter stands still.

        Args:
            owners: The objects that have the hook.
            hook: The method's name.
            count: The number of the current step or batch.
        """
        if count <= self._last_counts.get(hook, -1):
            for owner in owners:
                self._replaced.enter_context(replacing(owner, **{hook: do_nothing}))
        self._last_counts[hook] = max(count, self._last_counts.get(hook, -1))

    def tolerate(self, owners: Iterable[object], hook: str) -> None:
        """Until :meth:`release`, turn errors in ``hook`` of all ``owners`` into warnings.

        Use it for a step that another node has trained: the hook may need something that the training step would have
        left. Device failures, and errors that the script raises on purpose, still propagate.
        """
        for owner in owners:
            # No closure, because a hook may copy or pickle its module.
            call = partial(_call_tolerantly, self._failures, f"{type(owner).__name__}.{hook}", getattr(owner, hook))
            self._replaced.enter_context(replacing(owner, **{hook: call}))

    def release(self) -> None:
        """Restore all replaced hooks, and tell the user about each hook whose error was tolerated so far."""
        self._replaced.close()
        for name, error in self._failures.items():
            self._tell(
                f"{name} has failed for a step that another machine trained ({error}), so it misses such steps. "
                "They have no forward pass on this machine. Let the hook skip what it needs from the training step."
            )


def _call_tolerantly(failures: dict[str, str], name: str, hook: Any, /, *args: object, **kwargs: object) -> object:
    """Call ``hook``. If it fails as if data were missing, note the error in ``failures[name]`` and return None.

    Device failures propagate, and so do errors from a ``raise`` statement in the hook's own file.
    """
    try:
        return hook(*args, **kwargs)
    except _MISSING_DATA as error:
        if is_device_failure(error):
            raise
        _, *frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
        is_in_script = frames and frames[-1].f_code.co_filename == frames[0].f_code.co_filename
        if is_in_script and dis.opname[frames[-1].f_code.co_code[frames[-1].f_lasti]] == "RAISE_VARARGS":
            raise  # on purpose
        failures.setdefault(name, repr(error))
        return None
