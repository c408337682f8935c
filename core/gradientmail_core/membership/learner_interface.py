"""The interface between a session and a learner, which is the part of a node that holds the trained model.

Each algorithm has its own learner. Its methods are called on the training thread.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, Protocol, TypeAlias

from gradientmail_core.membership.token_accounting import FragmentTokens
from gradientmail_core.tensors.model import FlatArray

STEP_TIMES_KEPT = 32  # their median ignores evaluations, and soon follows a change of speed

LeavingMode: TypeAlias = Literal["finished", "preempted", "interrupted", "aborted"]


@dataclass(frozen=True, slots=True)
class Leaving:
    """Why and by when a node leaves its run. A node that still trains has no such object.

    The modes are:

    * ``"finished"``: the node publishes its last steps, waits for their merges, and loads the merged model.
    * ``"preempted"``: its process is about to be ended. It publishes its last steps and saves its state for a
      replacement.
    * ``"interrupted"``: the user pressed Ctrl-C. It only publishes its last steps.
    * ``"aborted"``: it publishes nothing more.

    Attributes:
        deadline: The time on the node's clock after which it waits for no merge.
        others_merge: Whether other nodes merge its last snapshots, so that it is done as soon as they are uploaded.
    """

    mode: LeavingMode
    deadline: float = math.inf
    others_merge: bool = False

    @property
    def is_hurried(self) -> bool:
        """Whether the node must be gone soon, even if other nodes could use it: in all modes but "finished"."""
        return self.mode != "finished"

    def seconds_left(self, now: float) -> float:
        """Return the seconds from ``now`` until the deadline; 0 after it."""
        return max(self.deadline - now, 0.0)


FINISHED: Final = Leaving("finished")
ABORTED: Final = Leaving("aborted", -math.inf)


class LearnerCounters(Protocol):
    """A learner's counts of optimizer steps: its own, and the run's."""

    @property
    def local_step(self) -> int:
        """The number of optimizer steps that this node has made."""
        ...

    @property
    def global_step(self) -> int:
        """The step that the run has reached, as far as this node knows."""
        ...


class LearnerInterface(Protocol):
    """The part of a node that counts steps, copies parameters out of the model, and writes merged ones back.

    The node creates it in ``start_training``, and the session calls it on the training thread.
    """

    @property
    def state(self) -> LearnerCounters:
        """The node's step counters."""
        ...

    def step(self, tokens: int) -> bool:
        """Count one optimizer step, apply received merges, and publish the parts of the model that are due.

        Args:
            tokens: The number of tokens or samples in the step.

        Returns:
            Whether parameters were written into the model.
        """
        ...

    def align(self) -> bool:
        """Apply the merge results that the node has received. Return whether that wrote into the model."""
        ...

    def publish_trained(self) -> None:
        """Publish the training so far even if no merge is due, because training is about to stop for long."""
        ...

    def finish(self, leaving: Leaving = FINISHED) -> None:
        """End the training, and publish its last results.

        Args:
            leaving: Why the node leaves, which decides whether it waits until these results are merged.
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
        """Whether training has diverged, so that the node must leave.

        That is so after :data:`MAX_POISONED` results in a row that can't be merged because of their values, such as
        NaN.
        """
        ...

    @property
    def outstanding(self) -> tuple[int, ...]:
        """The numbers of the fragments for which this node still expects a merge."""
        ...

    @property
    def versions(self) -> tuple[int, ...]:
        """For each fragment, how many merges the model has been through."""
        ...

    @property
    def fragment_tokens(self) -> tuple[FragmentTokens, ...]:
        """For each fragment, how many of this node's tokens were merged, are pending, or were dropped."""
        ...
