"""A second model of a plain loop never trains from the first one's weights by accident."""

import pytest
import torch

from gradientmail_core import ConfigurationError, Session, load_latest


def make_model():
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model


def train(model, mailbox, **options):
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    session = Session(model, mailbox=mailbox, callbacks=[], **options).attach(optimizer)
    model.weight.grad = -torch.ones(1, 1)
    optimizer.step()
    session.close()
    return model.weight.item()


@pytest.mark.parametrize("is_reset", [False, True])
def test_new_model_is_stopped_and_the_run_keeps_its_weights(tmp_path, is_reset):
    train(model := make_model(), tmp_path)
    torch.nn.init.zeros_(model.weight)
    with pytest.raises(ConfigurationError, match="Give each model its own mailbox"):
        train(model if is_reset else make_model(), tmp_path)
    with Session(model := make_model(), mailbox=tmp_path, callbacks=[]):
        assert model.weight.item() == 1


def test_training_continues_on_purpose(tmp_path, monkeypatch):
    model = make_model()
    assert [train(model, tmp_path) for _ in range(2)] == [1, 2]
    load_latest(model := make_model(), mailbox=tmp_path)
    assert train(model, tmp_path) == 3
    assert [train(make_model(), tmp_path, node="returning") for _ in range(2)] == [4, 5]
    monkeypatch.setenv("GRADIENTMAIL_JOIN_ANYWAY", "1")
    assert train(make_model(), tmp_path) == 6
