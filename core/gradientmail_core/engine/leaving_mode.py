"""How a node leaves its run, and until when. ``session/leaving.py`` chooses the value and carries it out."""

import math
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

Mode: TypeAlias = Literal["finished", "preempted", "interrupted", "aborted"]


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

    mode: Mode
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
