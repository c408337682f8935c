"""Which steps a script waits for, and when it gets to see them."""

import gc
import runpy
import sys
from collections import defaultdict
from functools import cache
from types import SimpleNamespace

import pytest
import torch
from tqdm import tqdm

from gradientmail_core.adapters import instances
from gradientmail_core.adapters.script_reader.missed_steps import (
    MAX_REPEATS,
    MissedSteps,
    find_last_periodic_steps,
    find_switches,
)
from gradientmail_core.adapters.script_reader.script_loop import read_loop
from gradientmail_core.adapters.script_reader.step_condition import StepCondition, find_conditions
from gradientmail_core.adapters.torch.lr_schedules import ScriptSchedules, find_schedulers

LATE = 17


def is_due(step, every=6):
    return step % every == 0


class Base:
    def inherited(self, state):
        return state.global_step == 9


class Script(Base):
    def __init__(self):
        self.every, self.never, self.plan = 7, None, {3: "head", 12: "body"}

    def equal(self, state):
        return state.global_step == LATE

    def periodic(self, state):
        return (state.global_step + 1) % self.every == 0

    def early_return(self, state):
        if state.global_step % self.every:
            return None
        return "done"

    def variables(self, state):
        step, every = int(state.global_step), max(self.every, 8)
        step = step - 1
        return not step % every

    def member(self, state):
        return state.global_step in self.plan

    def looked_up(self, state):
        return self.plan.get(state.global_step)

    def helper(self, state):
        return is_due(state.global_step)

    def inherited(self, state):
        return super().inherited(state) or self.equal(state)

    def switched_off(self, state):
        return self.never is not None and state.global_step % self.never == 0


@pytest.mark.parametrize("name", [name for name in vars(Script) if not name.startswith("_")])
def test_conditions_hold_when_the_code_acts(name):
    method = getattr(Script(), name)
    conditions = find_conditions(method)
    assert conditions
    acts = [step for step in range(30) if method(SimpleNamespace(global_step=step))]
    assert [step for step in range(30) if any(one.holds(step) for one in conditions)] == acts


def test_reading_changes_nothing():
    class Logging:
        def __init__(self):
            self.metrics = defaultdict(list)

        @property
        def experiment(self):
            return self.metrics["opened"]

        def hook(self, state):
            if state.global_step in self.metrics["steps"]:
                self.metrics["loss"].append(state.global_step)
                self.experiment.append(state.global_step)

    script = Logging()
    assert [one.holds(1) for one in find_conditions(script.hook)] == [False]
    assert not script.metrics


def test_reading_runs_none_of_the_scripts_code():
    class Trap:
        def get(self, *_):
            calls.append("ran")

        __getattr__ = __getitem__ = __contains__ = __len__ = __call__ = __int__ = __rmod__ = get
        every = property(get)

    def hook(state):
        trap.get().result(state)
        trap(state)
        step = state.global_step
        return step == trap.every, step == trap.other, step in trap, step == trap[0], step % trap == int(trap)

    trap, calls = Trap(), []
    assert [one.test for one in find_conditions(hook, SimpleNamespace())] == [None] * 5
    assert not calls


def test_threshold_needs_nothing_and_code_without_a_source_is_in_doubt():
    def threshold(state):
        return state.global_step >= 5

    assert find_conditions(threshold) == []
    assert [one.test for one in find_conditions(eval("lambda state: state.global_step % 5"))] == [None]


def test_known_callback_catches_up_on_its_last_periods():
    steps = find_last_periodic_steps(find_conditions(Script().helper), range(6000))
    assert steps == list(range(6000 - 6 * MAX_REPEATS, 6000, 6))


class Switches(torch.nn.Linear):
    def thaw(self):
        for name, parameter in self.named_parameters():
            parameter.requires_grad = name.startswith("w")

    def unfreeze(self):
        self.thaw()
        self.weight.data.zero_()

    def flag(self, state):
        self.average.update(self)
        if state.global_step == 0:
            torch.nn.init.zeros_(self.weight)
        elif state.global_step == 5:
            self.is_on = True
            print("on")
        if state.global_step % 10 == 0:
            torch.save(self, "file")

    def early_return(self, state):
        if state.global_step != 5:
            return
        self.thaw()

    def rate(self, state):
        if state.global_step in (5, 7):
            for group in self.optimizer.param_groups:
                group["lr"] *= 0.1

    def hidden_reset(self, state):
        if state.global_step == 5:
            self.unfreeze()

    def save_in_the_same_step(self, state):
        self.rate(state)
        if state.global_step % 5 == 0:
            self.export()

    def save_by_own_count(self, state):
        self.rate(state)
        if self.calls % 10 == 0:
            torch.save(self, f"step-{state.global_step}")

    def stop(self, state):
        if state.global_step == 5:
            state.should_training_stop = True

    def note(self, state):
        if state.global_step == 5:
            self.seen.append(state.global_step)


@pytest.mark.parametrize(
    ("name", "repeated", "may_train"),
    [
        *(("flag", [5], [True]), ("early_return", [5], []), ("rate", [5, 7], []), ("hidden_reset", [], [True])),
        *(("save_in_the_same_step", [7], [True]), ("save_by_own_count", [], [True])),
        *(("stop", [], [False]), ("note", [], [])),
    ],
)
def test_late_node_repeats_only_switches(name, repeated, may_train):
    missed = []
    conditions = find_conditions(getattr(Switches(1, 1), name))
    assert find_switches(conditions, range(50), lambda condition, _: missed.append(condition)) == repeated
    assert [condition.may_train for condition in missed] == may_train


def test_only_a_test_that_may_change_the_training_keeps_it_on_one_machine():
    def pictures(self, batch_idx):
        if batch_idx % 100 == 0:
            self.logger.experiment.add_image("samples", self.sample())

    def critic(self, batch_idx):
        if batch_idx % 5 == 0:
            self.generator_optimizer.step()

    def turns(self):
        return self.first() if self.global_step % 2 else self.second()

    obstacles = [MissedSteps(find_conditions(step), print, 0).find_obstacle() for step in (pictures, critic, turns)]
    assert [text.split("`")[1:2] for text in obstacles] == [[], ["batch_idx % 5 == 0"], ["self.global_step % 2"]]


def show(conditions, steps):
    told = []
    missed = MissedSteps(conditions, cache(lambda _, text: told.append(text)), 0)
    return [missed.begin_step(step) for step in steps], told


def test_training_steps_see_skipped_values_one_by_one():
    assert show(find_conditions(Script().member), [0, 20, 22, 24]) == ([0, 3, 12, 24], [])


def test_late_training_step_sees_only_the_switch():
    assert show(find_conditions(Switches(1, 1).flag), [21, 22, 23])[0] == [5, 22, 23]


def test_what_cannot_be_shown_is_named_once_and_only_with_other_nodes():
    def training_step(self, batch_idx):
        network = "critic" if self.global_step % 2 else "generator"
        return network, batch_idx == 0

    conditions = [*find_conditions(training_step), StepCondition("`often`", lambda step: step % 3 == 0, True)]
    assert show(conditions, range(9)) == (list(range(9)), [])
    told = show(conditions, range(0, 80, 8))[1]
    assert [text.split("`")[1] for text in told] == ["self.global_step % 2", "batch_idx == 0", "often"]


def test_loop_with_its_own_counter_is_warned_of():
    loader, global_step, total = [1.0], 0, 0.0
    for loss in loader:
        loop = read_loop(sys._getframe(), loader)
        global_step += 1  # noqa: SIM113  # as scripts have it
        total += loss / len(loader)
        if global_step >= 100:
            break
    assert [text.split("`")[1] for text in loop.warnings] == ["global_step", "loss / len(loader)"]


def test_count_of_an_epochs_batches_is_not_taken_for_the_step():
    loader, step = [1.0], 0
    for _ in range(1):
        batches, divisor = 0, 0
        for index, _ in enumerate(loader):
            loop = read_loop(sys._getframe(), loader)
            batches += 1  # noqa: SIM113  # as scripts have it
            divisor += 1
            step += 1
            if batches > 9 or index > 9 or step > 9:
                break
        if not divisor:
            break
    advice = {text.split("`")[1]: "counter=" in text for text in loop.warnings}
    assert advice == {"step": True, "batches": False, "index": False}


def test_loop_may_count_to_accumulate_and_to_print():
    loader, optimizer = SimpleNamespace(position=1), None
    for number, _ in enumerate([1.0], 1):
        loop = read_loop(sys._getframe(), loader)
        if number % 4 == 0:
            optimizer.step()
        if number % 50 == 0:
            print(number)
        if loader.position % 8 == 0:
            break
    assert not loop.warnings
    assert [step for step in range(1, 20) if any(one.holds(step) for one in loop.awaited)] == [8, 16]


def test_loop_may_reset_the_sum_that_it_has_logged_but_nothing_else():
    loader, total, weight, strength = [torch.ones(())], 0.0, 1.0, 1.0
    logs = switches = cycles = saves = regularizes = 0
    for loss in loader:
        loop = read_loop(sys._getframe(), loader)
        total += loss * weight * strength
        strength += 0.1
        logs += 1  # noqa: SIM113  # as scripts have it
        switches += 1  # noqa: SIM113
        cycles += 1  # noqa: SIM113
        saves += 1  # noqa: SIM113
        regularizes += 1  # noqa: SIM113
        if logs % 400 == 0:
            sys.stdout.write(f"loss {total / 400}")
            total = 0.0
        if switches == 400:
            print(weight)
            weight = 0.0
        if cycles % 400 == 0:
            print(strength)
            strength = 0.0
        if saves % 400 == 0:
            print(loss)
            torch.save(loss, "checkpoint.pt")
        if regularizes % 400 == 0:
            print(loss)
            loss.log().backward()
    assert [text.split("`")[1] for text in loop.warnings] == ["switches", "cycles", "saves", "regularizes"]


def test_log_call_hides_nothing_beside_it():
    loader, bar, is_main = [torch.ones(())], tqdm(disable=True), True
    logs = penalizes = saves = alternates = 0
    for loss in loader:
        loop = read_loop(sys._getframe(), loader)
        logs += 1  # noqa: SIM113  # as scripts have it
        penalizes += 1  # noqa: SIM113
        saves += 1  # noqa: SIM113
        alternates += 1  # noqa: SIM113
        if logs % 400 == 0:  # noqa: SIM102
            if is_main:
                print(loss)
                bar.set_postfix(loss=loss)
        if penalizes > 400:
            loss += loss.log()
        if saves % 400 == 0:  # noqa: SIM102
            if is_main:
                print("saving")
                torch.save(loss, "checkpoint.pt")
        if alternates < 400:
            print("warming up")
        else:
            loss *= 2
    assert [text.split("`")[1] for text in loop.warnings] == ["penalizes", "saves", "alternates"]


def make_schedule():
    weight = torch.nn.Parameter(torch.ones(1))
    return weight, torch.optim.lr_scheduler.LambdaLR(torch.optim.SGD([weight], 1.0), lambda step: 1 - step / 1000)


def test_schedule_is_found_after_gc_freeze(monkeypatch):
    original = runpy.run_path(instances.__file__)["has_program_frozen"]  # conftest.py has replaced it
    monkeypatch.setattr(instances, "has_program_frozen", original)
    _, schedule = make_schedule()
    gc.freeze()
    assert schedule in find_schedulers()
    assert gc.get_freeze_count() > 10_000


def test_late_schedule_is_right_after_overflows():
    (weight, schedule), scaler = make_schedule(), torch.GradScaler("cpu")
    schedules = ScriptSchedules([schedule])
    for position in range(901, 907):
        schedules.begin_step(position)
        weight.grad, overflows = None, position < 905
        scaler.scale(weight.sum() * (torch.inf if overflows else 1.0)).backward()
        scaler.step(schedule.optimizer)
        scaler.update()
        if not overflows:
            schedule.step()
        schedules.finish_step()
    assert schedule.last_epoch == 906
