"""The session of a node with two processes, each with a replica of the model."""

import json
import logging
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.errors import ConfigurationError, GradientMailError, SessionClosed, WaitTimeout
from gradientmail_core.session import Session
from gradientmail_core.session.admin.download import download_model
from tests.forked_python import ForkedPython

pytestmark = pytest.mark.timeout(300)

STEPS = 6


def values(model: torch.nn.Module) -> list[float]:
    return [value for parameter in model.parameters() for value in parameter.detach().flatten().tolist()]


def name_error(call) -> str:
    """The class and the cause of the error that ``call()`` raises."""
    try:
        call()
    except GradientMailError as error:
        return f"{type(error).__name__}: {error.cause}"
    return "none"


def train(folder: Path) -> dict[str, object]:
    """Train with gradients averaged by hand, from different initial parameters."""
    model = torch.nn.Linear(3, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    session = Session(model, mailbox=folder / "run", algorithm=DiLoCo(sync_every=2, fragments=1), ranks=1)
    early = name_error(lambda: session.step(1))
    steps, during = [], []
    with session:
        for _ in range(STEPS):
            model(torch.rand(4, 3)).square().sum().backward()
            for parameter in model.parameters():
                dist.all_reduce(parameter.grad)
            optimizer.step()
            optimizer.zero_grad()
            session.step(4 + dist.get_rank())
            steps.append([session.global_step, *values(model)])
        with session.pause(), session.global_model():
            during.extend(values(model))
        timeout = name_error(lambda: session.barrier("b", 2, timeout=0.1))
        state, rank = bool(session.state_dict()), session.rank
    return {
        "is_distributed": session._process_count == 2 and (session.participant is None) == (dist.get_rank() == 1),
        "early": early,
        "steps": steps,
        "during": during,
        "timeout": timeout,
        "state": state,
        "rank": rank,
        "processed": session.token_accounting.processed,
        "node": session.node,
        "end": [session.is_joined, session.has_ended, *values(model)],
        "late": name_error(lambda: session.step(1)),
    }


def train_without_averaging(folder: Path) -> dict[str, object]:
    """Forget to average the gradients."""
    messages: list[str] = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: messages.append(record.getMessage())  # type: ignore[method-assign]  # only here
    logging.getLogger("gradientmail").addHandler(handler)
    model = torch.nn.Linear(3, 2)
    with Session(model, mailbox=folder / "other", algorithm=DiLoCo(sync_every=100, fragments=1)) as session:
        for _ in range(4):
            with torch.no_grad():
                model.weight += dist.get_rank()
            session.step(1)
    return {"warnings": [message for message in messages if "train different parameters" in message]}


def train_with_one_line(folder: Path) -> None:
    """A plain loop that never closes its session."""
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    Session(model, mailbox=folder / "attached", algorithm=DiLoCo(sync_every=100, fragments=1)).attach(optimizer)
    for _ in range(STEPS):
        model(torch.rand(4, 3)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()


def main(rank: int, folder: Path) -> None:
    """Do everything on one rank, and write the results to a file."""
    dist.init_process_group("gloo", init_method=(folder / "meeting").as_uri(), rank=rank, world_size=2)
    torch.manual_seed(rank)
    found = {**train(folder), **train_without_averaging(folder)}
    train_with_one_line(folder)
    (folder / f"{rank}.json").write_text(json.dumps(found))
    dist.destroy_process_group()


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    """The results of both ranks."""
    folder = tmp_path_factory.mktemp("ranks")
    commands = [[__file__, str(rank), str(folder)] for rank in range(2)]
    ranks = [ForkedPython(command, stderr=subprocess.PIPE) for command in commands]
    errors = [rank.communicate(timeout=240)[1] for rank in ranks]
    assert [rank.returncode for rank in ranks] == [0, 0], "\n".join(errors)
    merged = download_model(folder / "attached").step
    return [{**json.loads((folder / f"{rank}.json").read_text()), "merged_at_exit": merged} for rank in range(2)]


def test_replicas_are_equal_at_every_step(found):
    assert all(rank["is_distributed"] for rank in found)
    for name in ("steps", "during", "end", "node", "rank"):
        assert found[0][name] == found[1][name], name
    assert len(found[0]["steps"]) == STEPS
    assert found[0]["end"][:2] == [False, True]


def test_samples_of_all_processes_are_counted_on_the_first(found):
    assert [rank["processed"] for rank in found] == [STEPS * (4 + 5), 0]
    assert [rank["state"] for rank in found] == [True, False]


def test_errors_are_raised_on_all_processes(found):
    assert [rank["timeout"].partition(":")[0] for rank in found] == [WaitTimeout.__name__] * 2
    for name in ("early", "late"):
        assert [rank[name] for rank in found] == [f"{SessionClosed.__name__}: step() outside a joined session."] * 2


def test_missing_gradient_averaging_is_reported_once(found):
    assert [len(rank["warnings"]) for rank in found] == [1, 0]


def test_last_steps_are_merged_when_the_processes_end(found):
    assert found[0]["merged_at_exit"] == STEPS


def test_uninitialized_process_group_is_an_error(monkeypatch, tmp_path):
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(ConfigurationError, match="init_process_group"):
        Session(torch.nn.Linear(1, 1), mailbox=tmp_path, algorithm=DiLoCo())


if __name__ == "__main__":
    main(int(sys.argv[1]), Path(sys.argv[2]))
