"""Records what a run could know about harm to its model, without changing its training.

* ``training_loss``: by the batch's number, so one machine's row with the same seed has the same batches.
* ``delta_cosine``, ``delay``: as the commits have them.
* ``nodes``, ``rate_factor``: how the steps were scaled.
"""

from collections import defaultdict
from statistics import fmean
from typing import Final

from gradientmail_core import events
from gradientmail_core.algorithms.default_codec import count_bytes
from gradientmail_core.algorithms.diloco import AUTOMATIC
from gradientmail_core.node.learner.messages import LoadedCommit
from gradientmail_core.node.rounds.merge_cost import guess_delta_codec

PARTS: Final = 10


def warns_of_harm(event: events.Event) -> bool:
    """Return whether an event says that the model may be worse than one machine's."""
    if isinstance(event, events.TooManyNodes):
        return event.prefers_speed and bool(event.spare)
    return isinstance(event, events.RareMerges | events.BudgetLimitsMerges)


class Signals:
    """Collects possible signs of harm to the model from all nodes of a job, for each tenth of its ``steps``.

    Attributes:
        alarms: How often a node warned of a faulty machine.
        warning: The first message in which a node said that the model may be worse.
        bits: The bits for each parameter in the commit of each round.
    """

    def __init__(self, steps: int) -> None:
        self.alarms = 0
        self.warning = ""
        self.bits = dict[int, float]()
        self._steps = steps
        self._values = defaultdict[str, list[list[float]]](lambda: [[] for _ in range(PARTS)])

    def add(self, step: int, **values: float | None) -> None:
        for name, value in values.items():
            if value is not None:
                self._values[name][min(PARTS * step // self._steps, PARTS - 1)].append(value)

    def average(self) -> dict[str, list[float | None]]:
        """Return each signal's mean in each tenth of the job."""
        return {
            name: [round(fmean(values), 4) if values else None for values in parts]
            for name, parts in self._values.items()
        }

    def note_event(self, event: events.Event) -> None:
        self.alarms += isinstance(event, events.NodeFaulty | events.UpdateUnchecked)
        if not self.warning and warns_of_harm(event):
            self.warning = str(event)

    def note_commit(self, commit: LoadedCommit) -> None:
        record = commit.latest.record
        if record is None or not record.participants or record.round in self.bits:
            return
        self.bits[record.round] = 8 * count_bytes(guess_delta_codec(AUTOMATIC, record.sections), 2**16) / 2**16
        if record.measures is not None and len(record.participants) > 1:
            step = len(record.job_steps or ())
            self.add(step, delta_cosine=record.cosine, delay=record.measures.delay or None)
