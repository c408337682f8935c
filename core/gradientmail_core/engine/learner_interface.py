"""What a session needs of a learner, which is the part of a node that holds the model in training.

Each algorithm has one. Its methods are called on the training thread.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, Protocol, TypeAlias

from gradientmail_core.engine.token_accounting import FragmentTokens
from gradientmail_core.tensors.model import FlatArray

STEP_TIMES_KEPT = 32  # their median ignores evaluations, and soon follows a change of speed

LeavingMode: TypeAlias = Literal["finished", "preempted", "interrupted", "aborted"]


@dataclass(frozen=True, slots=True)
class Leaving:
    """The end of a node's training. A node that still trains has none.

    * ``"finished"``: it publishes its last steps, waits for their merges, and loads the merged model.
    * ``"preempted"``: its process is about to be ended. It publishes its last steps and saves its state for a
      replacement.
    * ``"interrupted"``: the user pressed Ctrl-C. It only publishes its last steps.
    * ``"aborted"``: it publishes nothing more.

    ``deadline`` is a time on the node's clock, after which it waits for no merge. If ``others_merge`` its last
    snapshots, it is done as soon as they are uploaded.
    """

    mode: LeavingMode
    deadline: float = math.inf
    others_merge: bool = False

    @property
    def is_hurried(self) -> bool:
        """Whether the node must be gone soon, even if other nodes could use it."""
        return self.mode != "finished"

    def seconds_left(self, now: float) -> float:
        """Return the time until the deadline; 0 after it."""
        return max(self.deadline - now, 0.0)


FINISHED: Final = Leaving("finished")
ABORTED: Final = Leaving("aborted", -math.inf)


class LearnerCounters(Protocol):
    """Optimizer steps that a learner counts."""

    @property
    def local_step(self) -> int:
        """Steps of this node."""
        ...

    @property
    def global_step(self) -> int:
        """Steps of the run, as far as this node knows."""
        ...


class LearnerInterface(Protocol):
    """A model in training. Methods that return a bool return True if they wrote parameters into the model."""

    @property
    def state(self) -> LearnerCounters:
        """Counters of the node."""
        ...

    def step(self, tokens: int) -> bool:
        """Count one optimizer step on ``tokens`` tokens or samples, and do what is due after it."""
        ...

    def align(self) -> bool:
        """Process what the node has received from the others."""
        ...

    def publish_trained(self) -> None:
        """Publish what was trained so far, because training is about to stop for long."""
        ...

    def finish(self, leaving: Leaving = FINISHED) -> None:
        """Publish the last results of a node that leaves; training is over.

        ``leaving`` says whether it waits until they are merged.
        """
        ...

    def load_newest(self) -> None:
        """Set the model to the newest merged parameters."""
        ...

    def pending_commits(self) -> Sequence[object]:
        """Return the merged parameters that were received and are not in the model yet."""
        ...

    def merged_parameters(self) -> Sequence[FlatArray]:
        """Return the newest merged parameters of each fragment. Do not change them."""
        ...

    def reset_step_timer(self) -> None:
        """Exclude the time since the last step from the measured step times, because it was no training."""
        ...

    @property
    def blocked(self) -> bool:
        """True while training must wait for other nodes."""
        ...

    @property
    def poisoned(self) -> bool:
        """True after :data:`MAX_POISONED` results in a row that can't be merged because of their values."""
        ...

    @property
    def outstanding(self) -> tuple[int, ...]:
        """Fragments for which this node still expects a merge."""
        ...

    @property
    def versions(self) -> tuple[int, ...]:
        """For each fragment, how many merges the model has been through."""
        ...

    @property
    def fragment_tokens(self) -> tuple[FragmentTokens, ...]:
        """Where the tokens of each fragment are."""
        ...
