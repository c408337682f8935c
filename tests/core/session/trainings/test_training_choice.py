"""The rule by which a start joins a stored training, begins a new one, or is refused."""

from dataclasses import replace

import pytest

from gradientmail_core.protocol.training_records import Beginning, Identity, Start, TrainingRecord
from gradientmail_core.session.trainings.progress import Progress
from gradientmail_core.session.trainings.training_choice import Begin, Join, TrainingChoice, Wishes

NOW = Start(100.0)
RESUME = Wishes(resumes=True)
STATES = ("running", "lost", "stopped", "finished", "empty")


def decide(stored, equal="", *, doubtful="", late="", own="", **options):
    """Return the id of the training that is joined, "new" or "refused".

    ``stored`` has an entry such as "b<a lost 5" for each record: b comes after a, is lost, and has 5 steps. The other
    arguments are the ids of the trainings that are equal, only nearly so, have run lately, or are of this start.
    """
    records, progress = [], {}
    for entry in stored:
        names, state, *steps = entry.split()
        training, _, after = names.partition("<")
        records.append(
            TrainingRecord(training, after or None, Identity(), Beginning(), NOW if training in own else Start(1.0))
        )
        is_running = state == "running"
        progress[training] = Progress("lost" if is_running else state, is_running, int(*steps or [state != "empty"]))

    def is_equal(training, with_doubts):
        return training in equal or (training in doubtful and not with_doubts)

    choice = TrainingChoice(records, progress.get, is_equal, late.__contains__, NOW, **options)
    latest = choice.find_latest()
    verdict = choice.decide(is_running=latest is not None and progress[latest.training].is_active)
    return verdict.record.training if isinstance(verdict, Join) else "new" if verdict == Begin() else "refused"


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("equal", ["a", ""])
def test_start_in_the_projects_mailbox_is_always_new(state, equal):
    assert decide([f"a {state}"], equal, late="a", is_own_mailbox=True) == "new"


def test_nodes_of_one_start_meet_in_the_projects_mailbox():
    options = {"own": "b", "is_own_mailbox": True}
    assert [decide(["a lost", f"b {state}"], "ab", **options) for state in STATES] == ["b", "b", "new", "b", "new"]
    assert decide(["b running"], **options) == "refused"


def test_latest_training_decides_in_a_named_mailbox():
    assert [decide([f"a {state}"], "a") for state in STATES] == ["a", "a", "refused", "refused", "new"]
    assert [decide([f"a {state}"]) for state in STATES] == ["refused", "refused", "new", "new", "new"]
    assert decide(["a lost 9", "b finished"], "a") == decide([]) == "new"


def test_machine_that_was_loading_at_the_end_gets_the_model():
    assert [decide(["a finished"], equal, late="a") for equal in ("a", "")] == ["a", "new"]
    assert decide(["a finished"], doubtful="a", late="a") == "a"


@pytest.mark.parametrize(("wishes", "expected"), [(Wishes(), "refused"), (RESUME, "a")])
def test_doubt_counts_only_against_a_finished_model(wishes, expected):
    found = [decide([f"a {state}"], doubtful="a", wishes=wishes) for state in STATES[:4]]
    assert found == ["a", "a", expected, "new"]


@pytest.mark.parametrize("is_own_mailbox", [False, True])
def test_resuming_takes_the_equal_training_with_the_most_steps(is_own_mailbox):
    stored = ["a stopped 30", "b finished 90", "c lost 5", "d empty"]
    found = [decide(stored, equal, wishes=RESUME, is_own_mailbox=is_own_mailbox) for equal in ("acd", "abc", "d", "")]
    assert found == ["a", "b", "new", "new"]


def test_resuming_begins_nothing_beside_machines_that_train():
    assert [decide([f"a {state}"], wishes=RESUME) for state in ("running", "lost")] == ["refused", "new"]


@pytest.mark.parametrize("is_own_mailbox", [False, True])
def test_continuing_takes_the_latest_training_with_steps(is_own_mailbox):
    options = {"wishes": Wishes(continues_previous=True), "is_own_mailbox": is_own_mailbox}
    assert decide(["a finished 90", "b stopped 5", "c empty"], "a", **options) == "b"
    assert decide(["c empty"], **options) == "new"


def test_meant_difference_joins_but_gets_no_old_model():
    anyway = Wishes(joins_anyway=True)
    assert [decide([f"a {state}"], wishes=anyway) for state in STATES] == ["a", "a", "new", "new", "new"]
    assert decide(["a finished"], wishes=replace(anyway, resumes=True)) == "a"


def test_last_training_of_a_command_decides_for_all():
    assert [decide(["a finished", f"b<a {state}"], "a") for state in STATES] == ["a", "a", "refused", "refused", "new"]
    assert decide(["a finished", "b<a lost"]) == "refused"
    assert decide(["a finished", "b<a lost", "a finished"], "a") == "a"


def test_equal_trainings_of_one_command_are_taken_in_their_order():
    stored = ["a finished 9", "b<a finished 9", "c<b lost 3"]
    for wishes in (Wishes(), RESUME):
        assert [decide(stored, "abc", passed="abc"[:count], wishes=wishes) for count in range(4)] == [*"abc", "new"]


def test_script_may_leave_out_a_finished_training():
    for wishes in (Wishes(), RESUME):
        assert decide(["a finished", "b<a lost"], "b", wishes=wishes) == "b"


def test_resuming_takes_nothing_that_followed_another_training():
    assert decide(["a finished", "b<a finished", "c finished"], "b", passed="c", wishes=RESUME) == "new"
