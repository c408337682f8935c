"""A session without a run that records its calls, for the tests of the plugins."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np

from gradientmail_core.adapters.data.node_seeds import node_seed
from gradientmail_core.algorithms.global_batch import BatchPart
from gradientmail_core.tensors.model import Model
from gradientmail_core.tensors.schema import FragmentLayout, Piece

LAST = 0
"""The step of the commit that a recording session writes when it is closed."""


def whole(model: Model) -> FragmentLayout:
    """All tensors of ``model`` in one fragment."""
    pieces, offset = [], 0
    for tensor in model.schema.tensors:
        pieces.append(Piece(tensor.name, tensor.shape, offset))
        offset += tensor.elements
    return FragmentLayout(0, tuple(pieces))


class RecordingSession:
    """Records its calls in place of a session or its participant.

    At step ``n``, it sets all parameters to ``commits[n]``.
    """

    node = "a"
    mailbox_url = "memory://"
    splits_work = False
    was_alone = False
    versions = ()
    merged_tokens = 0
    rank = None
    parts: Mapping[int, BatchPart] = {}

    def __init__(self, model: Model, commits: dict[int, float] | None = None) -> None:
        self.model = model
        self.shares: dict[int, int] = {}
        self.start = 0
        self.loaded: Any = None
        self.commits = commits or {}
        self.calls: list[Any] = []
        self.joined_with: np.ndarray | None = None
        self.before_commit: list[np.ndarray] = []
        self.fail_at: int | None = None
        self.losses: list[float] = []
        self.last_step: int | None = None

    @property
    def participant(self) -> "RecordingSession":
        return self

    def find_adopted_algorithm(self, own: object) -> None:
        return None

    @property
    def is_joined(self) -> bool:
        return ("join",) in self.calls and not self.has_ended

    @property
    def has_ended(self) -> bool:
        return bool({"close", "abort"} & {call[0] for call in self.calls})

    @property
    def samples(self) -> list[int]:
        """The samples of each step."""
        return [call[1] for call in self.calls if call[0] == "step"]

    @property
    def names(self) -> list[str]:
        """The names of the calls; consecutive steps are listed once."""
        names = [call[0] for call in self.calls]
        return [name for index, name in enumerate(names) if index == 0 or names[index - 1] != name]

    @property
    def steps(self) -> int:
        """The number of steps."""
        return len(self.samples)

    @property
    def global_step(self) -> int:
        return self.start + self.steps

    @property
    def batch_size(self) -> int | None:
        """The value in ``shares`` for the newest step that has one."""
        past = [step for step in self.shares if step <= self.steps]
        return self.shares[max(past)] if past else None

    def arrive(self, arrival: object) -> None:
        self.arrival = arrival

    def name_data_unit(self, unit: str) -> None:
        self.data_unit = unit

    @property
    def batch_part(self) -> BatchPart | None:
        """The value in ``parts`` for the newest step that has one."""
        past = [step for step in self.parts if step <= self.steps]
        return self.parts[max(past)] if past else None

    @property
    def rounds_seen(self) -> int:
        return sum(step <= self.steps for step in self.commits)

    def values(self) -> np.ndarray:
        """The model's parameters."""
        layout = whole(self.model)
        out = np.empty(layout.size, np.float32)
        self.model.read(layout, out)
        return out

    def data_seed(self, seed: int) -> int:
        """As if node ``a`` had joined first, ``b`` second, and so on."""
        return node_seed(ord(self.node[0]) - ord("a") + 10_000 * (self.start // 1000), seed)

    def join(self) -> None:
        self.calls.append(("join",))
        self.joined_with = self.values()

    def step(self, samples: int = 1) -> bool:
        self.calls.append(("step", samples))
        if self.fail_at == self.steps:
            raise RuntimeError("the store is gone")
        if self.steps not in self.commits:
            return False
        self._commit(self.steps)
        return True

    def expect_last_step(self, step: int | None) -> None:
        self.last_step = step

    def report_loss(self, loss: Any) -> None:
        self.losses.append(float(loss))

    def close(self, *, within: float | None = None) -> None:
        if self.has_ended:
            return
        self.calls.append(("close",))
        if LAST in self.commits:
            self._commit(LAST)

    def _commit(self, number: int) -> None:
        self.before_commit.append(self.values())
        layout = whole(self.model)
        self.model.write(layout, np.full(layout.size, self.commits[number], np.float32))

    def abort(self, reason: str = "aborted") -> None:
        if not self.has_ended:
            self.calls.append(("abort", reason))

    @contextmanager
    def pause(self) -> Iterator[None]:
        self.calls.append(("pause",))
        try:
            yield
        finally:
            self.calls.append(("resume",))

    @contextmanager
    def global_model(self) -> Iterator[int]:
        """Sets all parameters to the newest commit."""
        own = self.values()
        layout = whole(self.model)
        self.model.write(layout, np.full(layout.size, list(self.commits.values())[self.rounds_seen - 1], np.float32))
        self.calls.append(("lend",))
        try:
            yield self.global_step
        finally:
            self.model.write(layout, own)
            self.calls.append(("return",))

    def state_dict(self) -> dict[str, object]:
        return {"steps": self.steps}

    def load_state_dict(self, state: Any) -> None:
        assert not self.calls, "load the state before joining"
        self.loaded = state

    def metrics(self) -> dict[str, float]:
        return {"round": float(self.rounds_seen), "live_nodes": 2.0, "bytes_up": 5.0}
