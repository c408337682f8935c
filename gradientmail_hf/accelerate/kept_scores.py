"""Keeps a loop's best score in the run, so that a restart doesn't save a worse model over the best one."""

from collections.abc import Sequence
from types import FrameType
from typing import Final

from gradientmail_core import plugin
from gradientmail_hf.accelerate.loop_access import LoopAccess

TOPIC: Final = "accelerate"


class KeptScores:
    """The variables with these ``names`` in the loop's ``frame``. All processes call the methods in one order."""

    def __init__(self, job: LoopAccess, names: Sequence[str], frame: FrameType | None) -> None:
        self._job = job
        self._variables = plugin.LoopVariables(frame)
        self._names = names
        self._stored = self._describe()

    def restore(self, start: int) -> None:
        """Set the run's values, if they are newer than the loop's ``start``."""
        kept = self._job.shared.state.load(TOPIC) if self._names else None
        if kept is None or kept.step // 2 <= start:
            return
        for name in self._names:
            if name.isidentifier() and name in kept.values and not self._variables.has(name):
                self._variables.set(name, None)  # a best epoch may get its first value in the loop
        self._variables.write(self._list_present(), kept.values)
        self._stored = self._describe()
        self._job.tell(
            f"the loop continues with `{self._names[0]}` from step {kept.step // 2:,}, so it saves only a better "
            "model. The best one so far is on the disks of the machines of that time. To get it on every machine, "
            "use session.split(best=...); see docs/loops.md."
        )

    def store(self, node: plugin.NodeSession, *, ends_epoch: bool) -> None:
        """Store the values if they have changed. Those after an epoch follow those of its last step."""
        if not self._names:
            return
        if node.run_on_leader(lambda _: self._describe() != self._stored):
            self._stored = self._describe()
            values = self._variables.read(self._list_present())
            self._job.shared.state.agree(TOPIC, 2 * self._job.position + ends_epoch, values)

    def close(self) -> None:
        """Let go of the frame, which holds the script's models."""
        self._variables = plugin.LoopVariables(None)

    def _describe(self) -> dict[str, str]:
        return self._variables.describe(self._list_present())

    def _list_present(self) -> list[str]:
        return [name for name in self._names if self._variables.has(name)]
