"""This computer defines the job, whichever machine reaches the trainer first."""

import re
from dataclasses import dataclass, field

import pytest

from gradientmail_core.hosts.agent.node_state import NodeState, apply_report
from gradientmail_core.hosts.job_lead import JobLead
from gradientmail_core.script_hosts.lead import Lead
from tests.core.hosts.user import PYTHON, TRAIN


@dataclass(eq=False)
class StillHost:
    """The attributes of a host that the choice reads."""

    states: list = field(default_factory=list)
    may_train: bool = True
    was_reached: bool = True
    is_in_first_login: bool = False
    seconds_away: float = 0.0
    lead: Lead = field(default_factory=Lead)


def chose(code=None, **trainings):
    return NodeState(code=code, has_run=True, has_joined=True, trainings={"mailbox": trainings})


def test_hosts_get_the_choices_of_this_computer_and_not_their_own():
    host = StillHost([chose(stale=True)])
    lead = JobLead(trains_here=True)

    lead.update([NodeState()], [host])
    assert host.lead == Lead()
    lead.update([chose(first=True, second=False)], [host])
    assert host.lead == Lead(is_own=False, has_run=True, trainings={"first": True, "second": False})


def test_only_a_host_that_has_joined_takes_over_from_this_computer():
    loading, joined = StillHost([NodeState()]), StillHost([chose(first=True)])
    lead = JobLead(trains_here=True)
    failed = chose(code=1, first=True, second=False)

    lead.update([failed], [loading])
    assert not loading.lead.is_own
    lead.update([failed], [loading, joined])
    assert joined.lead.is_own and loading.lead == Lead(is_own=False, has_run=True, trainings={"first": True})


def test_first_named_host_that_works_leads_and_stays():
    down = StillHost(was_reached=False, seconds_away=1)
    slow = StillHost(was_reached=False, is_in_first_login=True, seconds_away=40)
    hosts = [down, slow, StillHost([NodeState()])]
    lead = JobLead(trains_here=False)

    def find_leaders():
        lead.update([], hosts)
        return [number for number, host in enumerate(hosts) if host.lead.is_own]

    assert find_leaders() == [1]
    down.was_reached, down.seconds_away = True, 0
    assert find_leaders() == [1]
    slow.may_train = False
    assert find_leaders() == [0]


def test_report_replaces_the_trainings_of_its_mailbox_only():
    state = apply_report(NodeState(), {"trainings": {"a": {"wrong": False}}})
    state = apply_report(state, {"trainings": {"b": {"other": True}}})
    state = apply_report(state, {"trainings": {"a": {"right": False}}})
    assert apply_report(state, {"steps": 1}).trainings == {"a": {"right": False}, "b": {"other": True}}


SCRIPT = """
import os, time
from pathlib import Path
import gradientmail_core as gm
from tests.simulator.node import ToyModel

def let_host_go_first(point):
    path = Path({folder!r}, point)
    path.touch() if "_GRADIENTMAIL_MAILBOXES" in os.environ else None
    while not path.exists():
        time.sleep(0.05)
    time.sleep(0 if "_GRADIENTMAIL_MAILBOXES" in os.environ else 1)

count = int(Path("~/count").expanduser().read_text())
let_host_go_first("join")
with gm.Session(ToyModel(), mailbox=os.environ["GRADIENTMAIL_MAILBOX"]) as session:
    let_host_go_first("split")
    for sample in session.split(range(count)):
        time.sleep(2 if os.path.exists("slow") else 0.01)
        session.step()
"""


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("flags", [[], ["--min-nodes=2"]])
def test_faster_host_with_stale_data_is_refused_and_trains_after_the_remedy(lab, user, flags):
    host = lab.add("gpu")
    home = lab.folder / "home"
    home.mkdir(exist_ok=True)
    (home / "count").write_text("100")
    (host.home / "count").write_text("70")
    user.write("train.py", SCRIPT.format(folder=str(host.home)))
    user.hold()

    command = user.run("--on", "gpu", *PYTHON, *flags, *TRAIN, HOME=str(home))
    command.wait_for("gpu: is left out.")
    assert re.search(r"is left out.*(100.*70|70.*100|length)", command.output)
    (host.home / "count").write_text("100")
    user.run("--on", "gpu", *PYTHON, *flags, *TRAIN, HOME=str(home)).finish()
    command.wait_for("First merge")
    user.let_go(None, "gpu")

    assert "All 100 steps are merged" in command.finish() and " on gpu." in command.output


TRAINER = """
import os, time, torch, transformers
from pathlib import Path

class Net(torch.nn.Linear):
    def forward(self, x, labels):
        return {{"loss": torch.nn.functional.cross_entropy(super().forward(x), labels)}}

transformers.set_seed(0)
rows = [{{"x": torch.randn(3), "labels": number % 2}} for number in range(48)]
args = transformers.TrainingArguments(
    "out", num_train_epochs=1, per_device_train_batch_size=4, use_cpu=True, save_strategy="no"
)
trainer = transformers.Trainer(Net(3, 2), args, train_dataset=rows)
# This computer comes only when the host has waited for it, or has stored anything.
while "_GRADIENTMAIL_MAILBOXES" not in os.environ and not any(Path(".gradientmail/run").glob("*/*")):
    if any("waits_for_lead" in path.read_text() for path in Path({home!r}).glob(".gradientmail/*/*/*/report")):
        break
    time.sleep(0.1)
trainer.train()
Path("steps").write_text(str(trainer.state.global_step))
"""


@pytest.mark.slow
@pytest.mark.long
def test_faster_host_with_two_processes_takes_the_batch_of_this_computer(lab, user):
    host = lab.add("gpu", has_network=True)
    host.configure(PET_NPROC_PER_NODE="2", OMP_NUM_THREADS="1")
    user.write("train.py", TRAINER.format(home=str(host.home)))

    output = user.run("--on", "gpu", *PYTHON, "--min-nodes=2", "--", "torchrun", "--standalone", "train.py").finish()

    assert (user.project / "steps").read_text() == "12" and " on gpu." in output
