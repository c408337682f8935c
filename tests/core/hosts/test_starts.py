"""One script is started again and again, and each start does what the rule for its mailbox says."""

import json
import os
import signal
import sys
from pathlib import Path

import pytest

from tests.core.hosts.user import PYTHON

pytestmark = [pytest.mark.slow, pytest.mark.long]

SAMPLES = 40
RESUME = {"GRADIENTMAIL_RESUME": "1"}
SCRIPT = Path(__file__).with_name("script_with_hosts.py").read_text()
SEEDED = SCRIPT.replace("data = [", "random.seed(0), np.random.seed(0)\ndata = [")
UPLOAD = """
if gm.is_first("upload", mailbox=os.environ.get("GRADIENTMAIL_MAILBOX", "run")):
    print("uploads")
"""


@pytest.fixture(params=["on=", "--on"])
def start_own(request, lab, user):
    """Starts the unseeded script in the project's own mailbox. Its host is missing, so this computer trains all."""

    def start(switch=None):
        if request.param == "--on":
            flags = [f"--{switch.lower().replace('_', '-')}"] if switch else []
            return user.run("--on", "missing", *PYTHON, *flags, "--", "python", "train.py", "[{}]")
        options = json.dumps([{"on": {"names": "missing", "python": sys.prefix}}])
        return user.start("python", "train.py", options, **{f"GRADIENTMAIL_{switch}": "1"} if switch else {})

    user.write("train.py", SCRIPT.replace("results = []", "results = []\nprint('drew', data[:6], flush=True)") + UPLOAD)
    start.switch = "--resume" if request.param == "--on" else "GRADIENTMAIL_RESUME=1"
    return start


@pytest.fixture
def start_named(user):
    user.write("train.py", SEEDED + UPLOAD)
    return lambda **variables: user.start(
        "python", "train.py", '[{"mailbox": "run", "split_work": true}]', GRADIENTMAIL_LEASE_TIMEOUT="3", **variables
    )


def interrupt(user, start, steps, number=signal.SIGINT):
    """Return the output of a start that gets a signal after some steps."""
    user.write("slow", "")
    command = start()
    command.wait_for("trained ", count=steps)
    os.killpg(command.process.pid, number)
    command.wait_until(lambda: command.process.poll() is not None)
    assert not user.lab.find_leftovers(30)
    user.let_go(None)
    return command.output


def count_steps(output):
    return sum(line.startswith("trained ") for line in output.splitlines())


def find_draw(output):
    return next(line for line in output.splitlines() if line.startswith("drew"))


def edit(user):
    user.write("train.py", (user.project / "train.py").read_text().replace("1e-3", "2e-3"))


def test_each_start_in_the_own_mailbox_trains_and_uploads_with_new_random_numbers(start_own):
    first, second = start_own().finish(), start_own().finish()
    assert count_steps(first) == count_steps(second) == SAMPLES
    assert "uploads" in first and "uploads" in second and find_draw(first) != find_draw(second)

    again = start_own(switch="RESUME").finish()
    assert count_steps(again) == 0 and "uploads" not in again and find_draw(again) == find_draw(second)


def test_resume_takes_the_training_with_the_most_steps_and_its_random_numbers(user, start_own):
    furthest = interrupt(user, start_own, 5)
    assert start_own.switch in furthest
    shorter = interrupt(user, start_own, 2)
    assert f"This is a new training. An earlier one has ended at step {count_steps(furthest)} of 40" in shorter

    resumed = start_own(switch="RESUME").finish()
    assert count_steps(resumed) == SAMPLES - count_steps(furthest)
    assert find_draw(resumed) == find_draw(furthest) != find_draw(shorter)


def test_resume_of_edited_code_begins_anew(user, start_own):
    interrupt(user, start_own, 2)
    edit(user)
    output = start_own(switch="RESUME").finish()
    assert count_steps(output) == SAMPLES and "differs in: train.py" in output


def test_second_start_is_refused_while_the_first_lives(user, start_own):
    user.write("slow", "")
    first = start_own()
    first.wait_for("trained ")
    second = start_own()
    second.wait_until(lambda: second.process.poll() is not None)
    user.let_go(None)
    assert second.process.returncode and not count_steps(second.output)
    assert count_steps(first.finish()) == SAMPLES


def test_finished_training_in_a_named_mailbox_is_only_handed_out_on_request(user, start_named):
    assert "uploads" in start_named().finish()
    result = user.read_result()
    assert "To get its model, start with GRADIENTMAIL_RESUME=1" in start_named().finish(1)
    assert count_steps(start_named(**RESUME).finish()) == 0
    assert user.read_result()[0]["weights"] == result[0]["weights"]

    edit(user)
    edited = start_named().finish()
    assert count_steps(edited) == SAMPLES and "uploads" in edited


def test_training_in_a_named_mailbox_goes_on_after_ctrl_c_only_on_request(user, start_named):
    stopped = interrupt(user, start_named, 3)
    assert "GRADIENTMAIL_RESUME=1" in stopped
    assert "was stopped with Ctrl-C" in start_named().finish(1)
    assert count_steps(start_named(**RESUME).finish()) == SAMPLES - count_steps(stopped)


def test_edit_after_ctrl_c_begins_anew_in_a_named_mailbox_and_destroys_nothing(user, start_named):
    stopped = interrupt(user, start_named, 3)
    edit(user)
    assert count_steps(start_named().finish()) == SAMPLES
    user.write("train.py", SEEDED + UPLOAD)
    assert count_steps(start_named(**RESUME).finish()) == SAMPLES - count_steps(stopped)


def test_lost_training_in_a_named_mailbox_continues_only_if_it_is_equal(user, start_named):
    lost = interrupt(user, start_named, 3, signal.SIGTERM)
    edit(user)
    refused = start_named().finish(1)
    assert "has lost its machines" in refused and "in: train.py" in refused and not count_steps(refused)
    user.write("train.py", SEEDED + UPLOAD)
    assert 0 < count_steps(start_named().finish()) <= SAMPLES - count_steps(lost) + 1


def test_start_that_has_trained_nothing_holds_up_no_other(user, start_named):
    user.write("fail", "")
    assert "ZeroDivisionError" in start_named().finish(1)
    (user.project / "fail").unlink()
    edit(user)
    assert count_steps(start_named().finish()) == SAMPLES


def test_start_that_died_before_it_had_a_run_does_not_get_the_model_of_the_next(user, start_own):
    script = (user.project / "train.py").read_text()
    dying = """
if os.path.exists("die"):
    sys.addaudithook(lambda event, args: event == "os.link" and str(args[1]).endswith("manifest.json") and os._exit(3))
"""
    script = script.replace("results = []", f"results = []{dying}")
    user.write("train.py", script)
    user.write("die", "")
    start_own().finish(3)
    assert any(user.project.glob(".gradientmail/run/job/trainings/*"))
    (user.project / "die").unlink()
    edit(user)
    start_own().finish()

    user.write("train.py", script)
    assert count_steps(start_own(switch="RESUME").finish()) == SAMPLES


def test_claim_before_the_training_belongs_to_the_training_that_follows(user, start_named):
    user.write("run/.keep", "")
    user.write("train.py", SEEDED.replace("results = []", f"results = []{UPLOAD}"))
    assert "uploads" in interrupt(user, start_named, 3, signal.SIGTERM)
    assert "uploads" not in interrupt(user, start_named, 1, signal.SIGTERM)
    edit(user)
    assert "uploads" in start_named(**RESUME).finish()
    assert "uploads" not in start_named(**RESUME).finish()


def test_start_that_is_refused_after_ctrl_c_leaves_the_log(user, start_named):
    user.write("train.py", SEEDED.replace("results = []", "results = []\nprint(os.getpid(), file=open('log', 'w'))"))
    interrupt(user, start_named, 3)
    log = (user.project / "log").read_text()
    start_named().finish(1)
    assert (user.project / "log").read_text() == log


def follow_advice(start_own, output):
    """Start with the first switch that the last line of a stopped start names."""
    advice = next(line for line in reversed(output.splitlines()) if "Stopped. To continue" in line).partition("(")[0]
    return start_own(switch="CONTINUE_PREVIOUS" if "previous" in advice.lower() else "RESUME").finish()


@pytest.mark.parametrize("changes_settings", [False, True])
def test_printed_way_continues_the_stopped_training_beside_a_finished_one(user, start_own, changes_settings):
    script = (user.project / "train.py").read_text()
    user.write("train.py", script.replace("results = []", "results = []\nopen('settings.json').read()"))
    user.write("settings.json", "1")
    start_own().finish()
    user.write("settings.json", str(1 + changes_settings))
    stopped = interrupt(user, start_own, 3)
    assert ("would take an earlier one" in stopped) != changes_settings

    continued = follow_advice(start_own, stopped)
    assert count_steps(continued) == SAMPLES - count_steps(stopped) and find_draw(continued) == find_draw(stopped)


def test_changed_training_is_continued_after_a_new_one_has_begun_in_its_place(user, start_own):
    first = interrupt(user, start_own, 5)
    edit(user)
    assert "differs in: train.py. To continue it anyway" in interrupt(user, start_own, 2)
    again = interrupt(user, lambda: start_own(switch="CONTINUE_PREVIOUS"), 1)
    last = start_own(switch="CONTINUE_PREVIOUS").finish()
    assert sum(map(count_steps, (first, again, last))) == SAMPLES and find_draw(last) == find_draw(first)
