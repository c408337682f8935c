"""Without a mailbox or hosts, a script's lines do nothing."""

import itertools
import threading

import pytest
import torch
from torch.utils.data import DataLoader

from gradientmail_core import ConfigurationError, Session, is_first
from gradientmail_core.session.loop.split_data import SplitData
from gradientmail_core.session.session import _announce_training_alone
from tests.simulator.node import ToyModel


@pytest.fixture(autouse=True)
def without_mailbox(monkeypatch, tmp_path):
    monkeypatch.delenv("GRADIENTMAIL_MAILBOX", raising=False)
    monkeypatch.chdir(tmp_path)


def train(*, is_edited):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout(), torch.nn.Linear(4, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    loader = DataLoader(torch.randn(14, 4), 2, shuffle=True)
    if is_edited:
        loader = Session(model, split_work=True).attach(optimizer).split(loader, epochs=3, accumulate=2)
    for _ in loader.epochs() if is_edited else range(3):
        for index, batch in enumerate(loader):
            model(batch).square().mean().backward()
            if loader.ends_step if is_edited else index % 2 or index + 1 == len(loader):
                optimizer.step()
                optimizer.zero_grad()
        assert sum(map(len, loader)) == len(loader.dataset)  # scores the training data
    return [*model.parameters(), torch.rand(1)]


def test_edited_script_trains_bit_for_bit_as_before_and_says_so_once(tmp_path, capsys, caplog):
    _announce_training_alone.cache_clear()
    threads = threading.active_count()

    for _ in range(2):
        assert all(map(torch.equal, train(is_edited=True), train(is_edited=False)))

    assert (capsys.readouterr().err + caplog.text).count("This script trains alone") == 1
    assert threading.active_count() <= threads
    assert not list(tmp_path.iterdir())


def record(session, make_data, options, *, has_epochs):
    step = 0
    with session:
        loader = session.split(make_data(), counter="step", **options)
        seen = []
        for epoch in loader.epochs(1) if has_epochs else [None]:
            for batch in loader:
                seen.append((epoch, batch, step, loader.position, loader.ends_step, loader.batches_seen))
                if loader.ends_step:
                    session.step()
                    step += 1
        return seen, step, loader.position, loader.steps


@pytest.mark.parametrize(
    ("make_data", "options", "has_epochs", "start_step"),
    [
        (lambda: "abcde", {"epochs": 2, "accumulate": 2}, True, None),
        (lambda: "abc", {"epochs": 3, "steps": 5}, True, None),
        (lambda: "abc", {"steps": 5}, True, None),
        (lambda: "abc", {"steps": 5}, False, None),
        (lambda: "abc", {"epochs": 3}, True, 4),
        (lambda: range(4), {}, False, None),
        (itertools.count, {"steps": 3, "accumulate": 2}, False, None),
    ],
)
def test_loop_sees_the_same_as_a_lone_machine_of_a_run(tmp_path, make_data, options, has_epochs, start_step):
    alone = Session(ToyModel(), start_step=start_step)
    in_run = Session(ToyModel(), mailbox=tmp_path, split_work=True, start_step=start_step)

    expected = record(in_run, make_data, options, has_epochs=has_epochs)

    assert record(alone, make_data, options, has_epochs=has_epochs) == expected


def test_evaluations_stop_the_loop_and_keep_the_best_model():
    model = torch.nn.Linear(1, 1)
    loader = Session(model).join().split("ab", epochs=9)
    losses = {2: 3.0, 4: 1.0, 6: 2.0}
    loader.evaluate(lambda: losses[loader.position], on_result=lambda step, _: step == 6, monitor="loss")
    for _ in loader.epochs():
        for _ in loader:
            model.weight.data.fill_(loader.position)

    assert (loader.position, loader.is_stopped) == (6, True)
    assert (loader.load_best(), model.weight.item()) == (4, 4.0)


def test_every_public_name_of_a_session_and_its_loader_is_there():
    session = Session(ToyModel()).join()
    loader = session.split("ab", epochs=1)

    assert [name for name in vars(Session) if name[0] != "_" and not hasattr(session, name)] == []
    assert [name for name in vars(SplitData) if name[0] != "_" and not hasattr(loader, name)] == []


def test_mistakes_are_reported_as_in_a_run():
    with pytest.raises(TypeError, match="mailbx"):
        Session(ToyModel(), mailbx="run")
    with pytest.raises(ConfigurationError, match="needs the length"):
        Session(ToyModel()).join().split("ab")
    with pytest.raises(ConfigurationError, match="no further batch"):
        list(Session(ToyModel()).join().split(iter("ab"), steps=3))


def test_lone_script_is_first_and_its_checkpoint_opens_in_a_run(tmp_path):
    with Session(ToyModel()) as alone:
        assert is_first("upload", mailbox=alone.mailbox_url)
        state = alone.state_dict()

    session = Session(ToyModel(), mailbox=tmp_path)
    session.load_state_dict(state)
    with session:
        assert session.is_joined
