import pytest
import torch

import gradientmail_core as gm
from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.algorithms.job.rate import Scaling
from gradientmail_core.events import UpdateUnchecked
from gradientmail_core.job.pace import JobPace
from gradientmail_core.protocol.update_checks import Rate
from gradientmail_core.session.driver.step_rates import StepRates


@pytest.mark.parametrize(
    ("name", "rate"),
    [
        ("AdamW", Rate(0.5, True)),
        ("SGD", Rate(0.5, False)),
        ("Adagrad", Rate(0.5, True)),
        ("Rprop", None),
    ],
)
def test_rate_is_the_highest_one_with_its_scaling(name, rate) -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = getattr(torch.optim, name)([{"params": model.weight, "lr": 0.25}, {"params": model.bias, "lr": 0.1}])
    rates = StepRates(TorchModel(model))
    rates.begin_step(Scaling(4, 4))
    for group in optimizer.param_groups:  # one at a time, as DeepSpeed does
        optimizer.param_groups = [group]
        optimizer.step()
    found = rates.find_rate()
    rates.end_step(is_last=True)
    assert found == rate and rates.find_rate() is None


def test_rate_of_mlx() -> None:
    optimizers = pytest.importorskip("mlx.optimizers")
    from gradientmail_core.adapters.mlx.step_scaling import ScaledOptimizers

    optimizer = optimizers.Adam(1024.0, bias_correction=True)
    scaled = ScaledOptimizers([optimizer])
    scaled.begin_step(Scaling(4, 4))
    found, used = scaled.find_rate(), scaled.find_learning_rate()
    scaled.end_step()
    assert found.value == used == 2 * optimizer.learning_rate.item()


@pytest.mark.parametrize("noise", [0.0, 0.1])
def test_only_machine_is_warned_of_noise(noise) -> None:
    torch.manual_seed(0)
    model, events = torch.nn.Linear(16, 16), []
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    with gm.Session(model, mailbox=gm.MemoryMailbox(), split_work=True, node="a", callbacks=[events.append]) as session:
        for _ in session.split(range(5)):
            model(torch.ones(16)).sum().backward()
            optimizer.step()
            model.weight.data += noise * torch.randn(16, 16)
            session.step()
    assert events.count(UpdateUnchecked("a")) == bool(noise)


@pytest.mark.parametrize(("name", "rate"), [("AdamW", 0.5), ("RMSprop", 0.5), ("Rprop", None)])
def test_metric_has_the_learning_rate_that_was_used(name, rate, monkeypatch) -> None:
    monkeypatch.setattr(JobPace, "choose_scaling", lambda *_: Scaling(4, 4))
    model = torch.nn.Linear(1, 1)
    optimizer = getattr(torch.optim, name)(model.parameters(), 0.25)
    with gm.Session(model, mailbox=gm.MemoryMailbox(), split_work=True) as session:
        for _ in session.split(range(2)):
            optimizer.step()
            session.step()
        assert session.metrics().get("learning_rate") == rate and optimizer.param_groups[0]["lr"] == 0.25
