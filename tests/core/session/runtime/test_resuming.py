"""A node whose machine is taken away leaves its optimizer's state, and a node with another name continues with it."""

import asyncio
from typing import Any

import pytest
import torch
from torch import nn

import gradientmail_core as gm
from gradientmail_core.events import HandoverSkipped, HandoverTaken
from gradientmail_core.mailbox.base import list_all
from tests.simulator.stored_run import read_commit_log


class Trainer:
    """A loop of one's own, with a small model."""

    def __init__(self, mailbox: gm.MemoryMailbox, node: str, kind: type[torch.optim.Optimizer] = torch.optim.AdamW):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 1))
        self.events: list[Any] = []
        self.kind = kind
        self.session = gm.Session(
            self.model, mailbox=mailbox, algorithm=gm.DiLoCo(sync_every=100), node=node, callbacks=[self.events.append]
        )

    def create_optimizer(self, rate: float = 1e-3) -> torch.optim.Optimizer:
        self.optimizer = self.kind(self.model.parameters(), lr=rate)  # type: ignore[call-arg]  # all have a rate
        return self.optimizer

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.model(torch.randn(8, 4)).square().mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.session.step(8)

    def momenta(self) -> list[torch.Tensor]:
        return [self.optimizer.state[parameter]["exp_avg"].clone() for parameter in self.model.parameters()]


def train_and_leave(mailbox: gm.MemoryMailbox) -> Trainer:
    """Node ``a`` trains for 30 steps and gets a notice."""
    trainer = Trainer(mailbox, "a")
    trainer.create_optimizer()
    trainer.session.join()
    trainer.train(30)
    trainer.session.close(within=20)
    return trainer


@pytest.mark.parametrize("joins_first", [True, False])
def test_replacement_continues_with_the_optimizer_state(joins_first: bool) -> None:
    mailbox = gm.MemoryMailbox()
    first = train_and_leave(mailbox)
    second = Trainer(mailbox, "b")
    if joins_first:
        second.session.join()
        second.create_optimizer(rate=1e-5)
        second.train(1)
        assert second.optimizer.state[next(second.model.parameters())]["step"] == 30
    else:
        second.create_optimizer(rate=1e-5)
        second.session.join()
        assert all(map(torch.equal, second.momenta(), first.momenta()))
    second.session.abort()
    assert second.optimizer.param_groups[0]["lr"] == 1e-5, "settings come from the program"
    taken = [event for event in second.events if isinstance(event, HandoverTaken)]
    assert [(event.predecessor, event.step, event.has_optimizer) for event in taken] == [("a", 30, True)]
    assert not asyncio.run(list_all(mailbox, "handovers/")), "nobody else can take it"


def test_last_steps_are_published() -> None:
    mailbox = gm.MemoryMailbox()
    train_and_leave(mailbox)
    records = asyncio.run(read_commit_log(mailbox))
    assert sum(participant.steps for record in records for participant in record.participants) == 30


def test_state_of_another_optimizer_is_skipped() -> None:
    mailbox = gm.MemoryMailbox()
    train_and_leave(mailbox)
    second = Trainer(mailbox, "b", torch.optim.NAdam)
    optimizer = second.create_optimizer()
    with second.session:
        assert not optimizer.state
        second.train(3)
    skipped = [event.reason for event in second.events if isinstance(event, HandoverSkipped)]
    assert skipped == ["It belongs to AdamW, and this node trains with NAdam."]


def test_normal_end_leaves_nothing() -> None:
    mailbox = gm.MemoryMailbox()
    trainer = Trainer(mailbox, "a")
    trainer.create_optimizer()
    with trainer.session:
        trainer.train(3)
    assert not asyncio.run(list_all(mailbox, "handovers/"))
