"""Nodes that read the same batches are told, also if their deltas differ."""

import pytest
import torch

from gradientmail_core import MemoryMailbox, Session


@pytest.mark.parametrize("has_own_seed", [False, True])
def test_shuffling_before_the_first_step_is_noticed(has_own_seed, caplog):
    mailbox, data, sessions = MemoryMailbox(), torch.arange(128.0).reshape(32, 4), []
    for node in "ab":
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1))
        optimizer = torch.optim.SGD(model.parameters(), 1e-4)
        session = Session(model, mailbox=mailbox, node=node, callbacks=[], lease_timeout=2).attach(optimizer)
        sessions.append((session, optimizer))
        generator = torch.Generator().manual_seed(session.data_seed(0)) if has_own_seed else None
        for rows in torch.randperm(32, generator=generator).split(4):
            model(data[rows]).sum().backward()
            optimizer.step()
        assert not model._forward_pre_hooks

    async def wait_for_arrivals():
        while len(keys := [entry.key async for entry in mailbox.list("barriers/")]) < 2 or not (
            has_own_seed or "same batches" in caplog.text
        ):
            await session.participant._host.clock.sleep(0.02)
        return {key.split("/")[1] for key in keys}

    names = session.participant._state.waiting.run(session.participant._host.clock.within(30, wait_for_arrivals()))
    for session, _ in sessions:
        session.abort()
    assert len(names) == 1 + has_own_seed
    assert ("session.data_seed(0)" in caplog.text) != has_own_seed
