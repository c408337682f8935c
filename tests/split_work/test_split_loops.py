"""Plain loops with a cache, a moving average or a closing ``break``."""

import json
import re

import pytest

from tests.core.launcher.commands import finish, fork

LOOP = """
import os, time, torch
from gradientmail_core import Session, is_first

model, cache, used, counts = torch.nn.Linear(1, 4), list(range(30)), [], []
optimizer, average = torch.optim.SGD(model.parameters(), 0.01), torch.optim.swa_utils.AveragedModel(model)
with Session(model, mailbox="run").attach(optimizer) as session:
    loader = session.split(torch.utils.data.DataLoader(torch.ones(30)), steps=30)
    for step, batch in enumerate(loader):
        if loader.position >= {crash} and is_first("crash", mailbox="run"):
            os._exit(0)
        used.append(cache[{index}])
        counts.append([loader.position, int(average.n_averaged)])
        model(batch).sum().backward()
        time.sleep(0.04)
        optimizer.step()
        average.update_parameters(model)
        if loader.position >= 30:
            break
print("seen:", [used, counts])
"""


def start(folder, nodes=2, index="loader.batch_index", crash=99):
    if not (path := folder / "loop.py").exists():
        path.write_text(LOOP.format(index=index, crash=crash))
    return fork(folder, f"import runpy; runpy.run_path({str(path)!r})", nodes=nodes)


def read(*processes):
    return [json.loads(re.search("seen: (.*)", text)[1]) for text in finish(*processes)]


def test_batch_index_and_average_follow_the_job(tmp_path):
    both = read(start(tmp_path), start(tmp_path))
    assert sorted(both[0][0] + both[1][0]) == list(range(30))
    for _, counts in both:
        positions = [position for position, _ in counts[:-1]]
        repeated = len(positions) - len({*positions})
        assert counts[-1][1] == positions[-1] - positions[0] + 1 + repeated


def test_index_of_enumerate_keeps_the_job_on_one_machine(tmp_path):
    both = [start(tmp_path, index="step") for _ in "ab"]
    outputs = ["".join(process.communicate(timeout=280)) for process in both]
    assert sorted(process.returncode for process in both) == [0, 1]
    assert all("`cache[step]`" in output for output in outputs)
    assert any("All 30 steps are merged" in output for output in outputs)
    (alone := tmp_path / "alone").mkdir()
    assert read(start(alone, 1, index="step"))[0][0] == list(range(30))


@pytest.mark.soak
@pytest.mark.usefixtures("resumes")
def test_break_leaves_no_step_of_a_crashed_machine(tmp_path):
    finish(*[start(tmp_path, crash=22) for _ in "ab"])
    assert read(start(tmp_path, 1)) == [[[], []]]
