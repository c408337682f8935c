"""The comparison passes no script that is shared wrongly, and all sound ones."""

import pytest

from gradientmail_core.errors import GradientMailError
from gradientmail_core.tools.compare.checks import judge
from gradientmail_core.tools.compare.comparison import compare
from gradientmail_core.tools.compare.fleet import ENDS_AT_ONCE, TURNS, run_shared, run_stock
from tests.core.tools.compare.scripts import FOR_ONE_MACHINE, REFUSED, SOUND, UNJUDGED, WRONG
from tests.generated.examples import fork_command
from tests.generated.script import Script

IN_CI = {"counter in compute_loss, hidden by clipping", "noise without a seed in accelerate", "two stock runs"}


def each(scripts):
    cases = [name if name in IN_CI else pytest.param(name, marks=pytest.mark.soak) for name in scripts]
    return pytest.mark.parametrize("name", cases)


def find_faults(script, folder, takes_turns=False):
    (project := folder.resolve() / "project").mkdir()
    (project / "train.py").write_text(script)
    command = fork_command("sys.path.insert(0, os.getcwd()); import train", project)
    runs = compare(command, project.parent, 300, takes_turns=takes_turns)
    rows = judge(runs.moving, runs.still)
    faults = [row for row in rows if row.reason]
    print(*faults or rows[2:3], sep="\n")
    return faults


@each(WRONG)
def test_wrong_script_is_found(name, tmp_path):
    assert {row.name for row in find_faults(WRONG[name], tmp_path)} & {"gradients", "samples", "learning rate"}


@each(FOR_ONE_MACHINE)
def test_script_that_cannot_be_shared_stays_on_one_machine(name, tmp_path):
    with pytest.raises(GradientMailError, match="Only one machine would train"):
        find_faults(FOR_ONE_MACHINE[name], tmp_path)


@pytest.mark.soak
def test_machine_with_other_targets_is_refused(tmp_path):
    [row] = find_faults(REFUSED, tmp_path)
    assert row.name == "exit codes" and "computes another step" in row.remedy


@each(SOUND)
def test_sound_script_agrees(name, tmp_path):
    assert find_faults(SOUND[name], tmp_path) == []


@each(UNJUDGED)
def test_doubt_names_its_cause(name, tmp_path):
    [row] = find_faults(UNJUDGED[name], tmp_path)
    assert (row.name, row.verdict) == ("gradients", "can't judge")
    assert name in row.reason


def test_machines_that_take_turns_miss_steps_too(tmp_path):
    [row] = find_faults(WRONG["state that begins late"], tmp_path, takes_turns=True)
    assert (row.name, row.verdict, row.step) == ("gradients", "differs", 23)


@pytest.mark.soak
@pytest.mark.parametrize("name", [name for name in SOUND if "ramp" in name])
def test_sound_script_agrees_in_turns(name, tmp_path):
    assert find_faults(SOUND[name], tmp_path, takes_turns=True) == []


def test_replacement_that_leaves_at_the_sight_of_earlier_files_gets_a_fresh_disk(tmp_path):
    (project := tmp_path.resolve() / "project").mkdir()
    command = fork_command("os.path.exists('out-a') and sys.exit()\n" + Script("loop", epochs=1).program, project)
    stock = run_stock(command, project.with_name("stock"), 300)
    first, late = run_shared(command, project.with_name("shared"), TURNS, stock)

    assert (late.code, late.find("end")[0].step, late.find("warning")[0].text) == (0, 10, ENDS_AT_ONCE)
    assert late.disk != first.disk


KEEPS_BEST = """
import torch
from gradientmail_core import Session
torch.manual_seed(0)
net = torch.nn.Linear(4, 1)
rows = torch.randn(40, 4)
optimizer = torch.optim.SGD(net.parameters(), 0.02)
best = 99
loader = Session(net, split_work=True).attach(optimizer).split(torch.utils.data.DataLoader(rows, 4), epochs=4, {})
for epoch in loader.epochs():
    for batch in loader:
        net(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.save(net.state_dict(), "a-checkpoint.pt")
    if (score := net(rows).square().mean().item()) < best:
        best = score
        torch.save(net.state_dict(), "best.pt")
"""


def test_loop_must_name_its_best_score(tmp_path):
    [row] = find_faults(KEEPS_BEST.format(""), tmp_path)
    assert "seems to save best.pt" in row.reason


def test_script_for_one_machine_is_not_compared(tmp_path):
    script = KEEPS_BEST.format("").replace(
        "best = 99", "plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)"
    )
    script = script.replace("for epoch in loader.epochs()", "for epoch in range(4)")
    script = script[: script.index("    torch.save")] + "    plateau.step(net(rows).square().mean().item())"
    with pytest.raises(GradientMailError, match=r"Only one machine would train.*ReduceLROnPlateau"):
        find_faults(script, tmp_path)


@pytest.mark.soak
def test_loop_that_names_its_best_score_agrees(tmp_path):
    assert find_faults(KEEPS_BEST.format("best='best'"), tmp_path) == []
