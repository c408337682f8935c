"""A loop that asks ``is_mine`` sees every step of the job, and trains only its own."""

import time
from contextlib import nullcontext
from multiprocessing.pool import ThreadPool

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.optim.lr_scheduler import OneCycleLR
from torch.optim.swa_utils import AveragedModel

from gradientmail_core import ConfigurationError, Session
from gradientmail_core.session.loop.other_steps import Pass
from tests.split_work.test_loop_lines import Machine


def run_pair(folder, loop, *arguments):
    machines = [Machine(folder, disk, min_nodes=2) for disk in "ab"]
    with ThreadPool(2) as pool:  # if one fails before it joins, the other waits for good, so nobody waits for that one
        list(pool.imap_unordered(lambda machine: machine.run(loop, *arguments), machines))
    return machines


def accumulating(machine, batches, accumulate):
    """It steps by its index, with a scaler and a schedule that allows no further step, all outside of its own part."""
    steps = 3 * -(-batches // accumulate)
    scheduler = OneCycleLR(machine.optimizer, 0.01, steps, cycle_momentum=False)
    scaler = torch.GradScaler("cpu")
    machine.trained = []
    machine.sums = []
    machine.counts = []
    step = 0
    loader = machine.session.split([{"n": n} for n in range(batches)], epochs=3, accumulate=accumulate, counter="step")
    for _ in loader.epochs():
        total = 0
        for index, batch in enumerate(loader):
            number = dict(batch).pop("n")
            before = machine.weight
            if is_mine := loader.is_mine:
                time.sleep(0.02)
                machine.trained.append(number)
                scaler.scale(machine.model.weight.sum()).backward()
                loss = 1
            total += loss
            if (index + 1) % accumulate == 0 or index + 1 == len(loader):
                scaler.step(machine.optimizer)
                scaler.update()
                machine.optimizer.zero_grad(set_to_none=False)
                scheduler.step()
                step += 1
                machine.counts.append(step)
                assert is_mine or machine.weight == before
        machine.sums.append(total / len(loader))
    machine.seen = [step, scheduler.last_epoch, steps]


@pytest.mark.parametrize(("batches", "accumulate"), [(16, 1), (30, 4)])
def test_two_machines_each_see_whole_epochs_and_train_a_part(tmp_path, batches, accumulate):
    machines = run_pair(tmp_path, accumulating, batches, accumulate)

    assert set(machines[0].trained + machines[1].trained) == set(range(batches))
    assert min(len(machine.trained) for machine in machines) < 0.75 * 3 * batches
    for machine in machines:
        assert machine.sums == pytest.approx([1, 1, 1], abs=0.21)  # a long step may come after the short one
        assert len(set(machine.seen)) == 1
        assert machine.counts[2:-2] == sorted(machine.counts[2:-2])  # the job's first and last step keep their numbers
    assert machines[0].weight == machines[1].weight


def test_accumulation_across_epochs_is_left_to_one_machine(tmp_path, caplog):
    def loop(machine):
        batches = 1
        loader = machine.session.split(range(48), accumulate=2)
        for _ in loader:
            if loader.is_mine:
                time.sleep(0.02)
                machine.model.weight.sum().backward()
            batches += 1
            if batches % 2 == 0:
                if loader.is_mine:
                    machine.seen.append(machine.model.weight.grad.item())
                machine.optimizer.step()
                machine.optimizer.zero_grad()

    machine = Machine(tmp_path, "a")
    machine.run(loop)
    assert machine.seen == [1] + [2] * 23
    assert "One machine trains this job. The optimizer has stepped before the last batch" in caplog.text


def test_start_after_the_end_stays_within_the_schedule(tmp_path, monkeypatch):
    def loop(machine):
        scheduler = OneCycleLR(machine.optimizer, 1.0, 12, cycle_momentum=False)
        best = 9
        loader = machine.session.split("abcd", epochs=3, best="best")
        for epoch in loader.epochs():
            for _ in loader:
                if loader.is_mine:
                    machine.step(loader)
                scheduler.step()
            best = -epoch
            machine.seen.append(best)

    Machine(tmp_path).run(loop)
    monkeypatch.setenv("GRADIENTMAIL_RESUME", "1")

    assert Machine(tmp_path).run(loop).seen == [-2]


def test_late_machine_that_begins_with_a_short_step_loses_no_gradient(tmp_path):
    def loop(machine):
        loader = machine.session.split("abcde", epochs=2, accumulate=2)
        for _ in loader.epochs():
            for index, batch in enumerate(loader):
                if loader.is_mine:
                    machine.seen.append((index, batch))
                if index % 2 or index == 4:
                    machine.step(loader)

    Machine(tmp_path, leaves_at=2).run(loop)
    late = Machine(tmp_path).run(loop)

    assert late.seen == [(0, "e"), (1, "e"), *enumerate("abcde")]
    assert late.weight == pytest.approx(-6, rel=0.01)


@pytest.mark.parametrize(
    "updates", [lambda index: index % 2, lambda index: index % 8 < 7], ids=["accumulates", "skips"]
)
def test_loop_that_accumulates_without_saying_so_is_refused(tmp_path, updates):
    def loop(machine):
        loader = machine.session.split(range(32))
        for index in loader:
            if loader.is_mine:
                machine.model.weight.sum().backward()
            if updates(index):
                machine.step(loader)

    with nullcontext() if updates(0) else pytest.raises(ConfigurationError, match="Set accumulate="):
        assert len(Machine(tmp_path).run(loop).rates) == 28


def saving(machine):
    loader = machine.session.split(range(10), epochs=2)
    for epoch in loader.epochs():
        for index, number in enumerate(loader):
            if loader.is_mine:
                machine.step(loader)
            else:
                machine.seen.append((index, number))
                machine.save(f"step-{epoch}-{index}.pt")


def test_late_machine_catches_up_with_its_epoch_and_overwrites_nothing(tmp_path):
    first = Machine(tmp_path, leaves_at=15).run(saving)
    (first.disk / "step-1-3.pt").write_text("earlier")
    late = Machine(tmp_path).run(saving)

    assert late.seen[-5:] == [(index, index) for index in range(1, 6)]
    assert (late.disk / "step-1-3.pt").read_text() == "earlier"
    assert late.weight == pytest.approx(-20, rel=0.01)


@pytest.mark.parametrize("is_inside", [False, True])
def test_pytorchs_average_gets_one_update_for_each_step_wherever_it_stands(tmp_path, is_inside):
    def loop(machine):
        model = machine.model
        average = AveragedModel(model)
        loader = machine.session.split(range(40))
        for _ in loader:
            if loader.is_mine:
                time.sleep(0.02)
                machine.step(loader)
            if loader.is_mine or not is_inside:
                average.update_parameters(model)
        machine.seen = int(average.n_averaged)

    for machine in run_pair(tmp_path, loop):
        assert machine.seen == pytest.approx(40, abs=8)


def test_each_validation_by_steps_comes_once_with_the_merged_model(tmp_path):
    def loop(machine):
        step = 0
        loader = machine.session.split("abcdefg", epochs=4, counter="step", every=5)
        for _ in loader.epochs():
            for _ in loader:
                if loader.is_mine:
                    time.sleep(0.02)
                    machine.step(loader)
                step += 1
                if step % 5 == 0:
                    machine.seen.append((step, machine.weight))

    first, second = run_pair(tmp_path, loop)

    assert [step for step, _ in first.seen] == [5, 10, 15, 20, 25]
    assert first.seen == second.seen


@settings(max_examples=300, derandomize=True, deadline=None)
@given(st.integers(1, 8), st.integers(1, 4), st.lists(st.tuples(st.integers(1, 9), st.booleans()), max_size=10))
def test_own_batches_end_where_the_loops_index_makes_its_only_update(end, last_batches, own_steps):
    current = Pass(0, end, 4, last_batches)
    length = 4 * (end - 1) + last_batches
    index = 0
    for step, is_short in sorted(own_steps):
        own = last_batches if is_short else 4
        while not current.is_own_next(step, own):
            index += current.next_batches
            current = current.after_step()
        index += current.next_batches
        current = current.after_step()

        assert [count for count in range(index - own + 1, index + 1) if count % 4 == 0 or count == length] == [index]


@pytest.mark.parametrize(
    ("acts", "is_told"),
    [(lambda step: torch.ones(1, 2) if step > 3 else None, True), (lambda step: torch.ones(8, 2), False)],
    ids=["agent", "teacher"],
)
def test_loop_whose_model_makes_its_data_is_told(tmp_path, caplog, acts, is_told):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with Session(model, mailbox=tmp_path, split_work=True).attach(optimizer) as session:
        for step in session.split(range(40)):
            with torch.no_grad():
                if (state := acts(step)) is not None:
                    model(state)
            model(torch.ones(8, 2)).sum().backward()
            optimizer.step()
            with torch.no_grad():
                model(torch.ones(30, 2))  # an evaluation

    assert caplog.text.count("as DQN does") == is_told
