import subprocess
import sys
import threading

import pytest
import schedulefree
import torch
from prodigyopt import Prodigy

from gradientmail_core.adapters.torch.step_scaling import ProdigyScaling, ScaledOptimizers
from gradientmail_core.algorithms.job.rate import Scaling

scaled = ScaledOptimizers(None)


@pytest.fixture(autouse=True)
def reset_stride():
    yield
    scaled.end_step(is_last=True)


def train(make, stride, compiles=False, nodes=1, lr=0.1, **settings):
    """Return the weights after some steps, and their optimizer."""
    torch.manual_seed(0)
    weights = torch.nn.Parameter(torch.randn(5))
    optimizer = make([weights], lr=lr, **settings)
    getattr(optimizer, "train", bool)()
    step = torch.compile(optimizer.step, backend="eager") if compiles else optimizer.step
    scaled.begin_step(Scaling(stride, nodes))
    for _ in range(4):
        weights.grad = torch.randn(5)
        step()
    return weights.tolist(), optimizer


@pytest.mark.parametrize("make", [torch.optim.Adam, torch.optim.AdamW])
@pytest.mark.parametrize("settings", [{}, {"fused": True}, {"foreach": True}], ids=str)
@pytest.mark.parametrize(("stride", "beta"), [(2, 0.9**2), (3, 0.9**3), (100, 0.9**8)])
def test_momentum_fades_with_the_steps_of_the_job(make, settings, stride, beta):
    weights, optimizer = train(make, stride, **settings)
    assert weights == train(make, 1, betas=(beta, 0.999), **settings)[0] != train(make, 1, **settings)[0]
    assert optimizer.param_groups[0]["betas"] == (0.9, 0.999)


def test_prodigy_without_a_counter_recovers_its_rate():
    group, prodigy = {"d": 1.0, "d_coef": 1.0, "lr": 1.0, "betas": (0.9, 0.999)}, ProdigyScaling()
    for _ in range(11):
        prodigy = prodigy.observe(group)
    assert prodigy.choose_values(group, Scaling(4, 4))["lr"] == 2.0


def test_prodigy_without_bias_correction_slows_down_after_each_jump_of_its_estimate():
    groups = [{"params": [torch.nn.Parameter(torch.ones(2))]} for _ in range(2)]
    optimizer, seen = Prodigy(groups, d0=1.0, safeguard_warmup=True), []
    group = optimizer.param_groups[1]
    scaled.begin_step(Scaling(4, 4))
    optimizer.register_step_pre_hook(lambda *_: seen.append(dict(group)))
    for step in range(14):
        optimizer.param_groups[0].update(k=step, d=1.0 if step < 12 else 2.0)
        optimizer.step()
    assert [seen[step]["lr"] for step in (0, 5, 11, 12)] == [0.5, 1.25, 2.0, 0.5]
    assert (seen[5]["d_coef"], seen[5]["betas"]) == (0.8, (0.9**4, 0.999**4))
    assert (group["lr"], group["d_coef"]) == (1.0, 1.0)


@pytest.mark.parametrize("safeguard", [True, False])
def test_prodigy_is_scaled_like_adam(safeguard):
    settings = {"d0": 0.1, "use_bias_correction": True, "safeguard_warmup": safeguard}
    weights, optimizer = train(Prodigy, 4, nodes=4, lr=1.0, **settings)
    assert weights == train(Prodigy, 1, lr=2.0, betas=(0.9**4, 0.999), **settings)[0]
    assert (optimizer.param_groups[0]["lr"], optimizer.param_groups[0]["betas"]) == (1.0, (0.9, 0.999))


def test_compiled_step_does_the_same():
    expected = train(torch.optim.AdamW, 2, nodes=2)[0]
    weights, optimizer = train(torch.optim.AdamW, 2, compiles=True, nodes=2)
    assert weights == pytest.approx(expected, abs=1e-5)
    assert optimizer.param_groups[0]["betas"] == (0.9, 0.999)


@pytest.mark.parametrize("make", [torch.optim.SGD, torch.optim.NAdam, schedulefree.AdamWScheduleFree])
def test_other_optimizers_stay_as_they_are(make):
    assert train(make, 4)[0] == train(make, 1)[0]


def test_other_threads_stay_as_they_are():
    expected, weights = train(torch.optim.Adam, 1)[0], torch.nn.Parameter(torch.zeros(1))
    optimizer, seen = torch.optim.Adam([weights]), []
    optimizer.register_step_pre_hook(lambda *_: seen.append(optimizer.param_groups[0]["betas"]))
    assert train(torch.optim.Adam, 4)[0] != expected
    thread = threading.Thread(target=optimizer.step)
    thread.start()
    thread.join()
    assert seen == [(0.9, 0.999)]


def test_checkpoints_have_the_betas_of_the_script():
    optimizer, saved = train(torch.optim.AdamW, 2)[1], []
    optimizer.register_step_post_hook(lambda *_: saved.append(optimizer.state_dict()))
    optimizer.step()
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            optimizer.step(lambda: 1 / 0)
    saved.append(optimizer.state_dict())
    assert [state["param_groups"][0]["betas"] for state in saved] == [(0.9, 0.999)] * 2


def test_training_does_not_stop_for_imports_before_there_is_an_optimizer():
    program = """
import sys, torch
import gradientmail_core.adapters.torch.model
from gradientmail_core.adapters.torch.step_scaling import ScaledOptimizers
from gradientmail_core.algorithms.job.rate import Scaling

scaled = ScaledOptimizers(None)
scaled.begin_step(Scaling(2))
print({"torch._dynamo", "torch.distributed.tensor"} & set(sys.modules))
optimizer = torch.optim.Adam([torch.nn.Parameter(torch.ones(1))])
scaled.begin_step(Scaling(2))
optimizer.register_step_pre_hook(lambda *_: print(optimizer.param_groups[0]["betas"]))
optimizer.step()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines() == ["set()", str((0.9**2, 0.999))]


@pytest.mark.parametrize("make", [torch.optim.AdamW, torch.optim.SGD, torch.optim.RMSprop])
@pytest.mark.parametrize("kind", [float, torch.tensor])
def test_rate_grows_with_the_root_of_the_nodes(make, kind):
    weights, optimizer = train(make, 1, nodes=4, lr=kind(0.125))
    assert weights == train(make, 1, lr=kind(0.25))[0]
    assert optimizer.param_groups[0]["lr"] == 0.125


def test_wrapper_that_copies_its_rate_is_scaled_once():
    class Wrapper(torch.optim.Optimizer):
        def __init__(self, parameters, lr):
            super().__init__(parameters, {"lr": lr})
            self.inner = torch.optim.SGD(parameters, lr)

        def step(self):
            self.inner.param_groups[0]["lr"] = self.param_groups[0]["lr"]
            self.inner.step()

    assert train(Wrapper, 1, nodes=4)[0] == train(torch.optim.SGD, 1, lr=0.2)[0]


def test_optimizer_that_keeps_its_rate_in_a_state_is_not_scaled():
    assert train(schedulefree.AdamWScheduleFree, 4, nodes=4)[0] == train(schedulefree.AdamWScheduleFree, 1)[0]


@pytest.mark.parametrize("by_name", [False, True])
def test_closure_sees_and_sets_the_rate_of_the_script(by_name):
    weight, seen = torch.nn.Parameter(torch.zeros(())), []
    optimizer = torch.optim.SGD([weight], lr=1.0)

    def closure():
        seen.append(optimizer.param_groups[0]["lr"])
        optimizer.param_groups[0]["lr"], weight.grad = 3.0, torch.ones(())
        return 7

    scaled.begin_step(Scaling(4, 4))
    assert (optimizer.step(closure=closure) if by_name else optimizer.step(closure)) == 7
    assert (seen, weight.item(), optimizer.param_groups[0]["lr"]) == ([1.0], -6.0, 3.0)


@pytest.mark.parametrize("settings", [{}, {"fused": True}, {"foreach": True}], ids=str)
def test_constant_gradient_gives_equal_steps_whatever_the_momentum(settings):
    weight = torch.nn.Parameter(torch.zeros(1))
    weight.grad = torch.ones(1)
    optimizer = torch.optim.Adam([weight], lr=1.0, **settings)
    for step, stride in enumerate([1, 8, 8, 1, 2, 4, 1, 3], 1):
        if step == 6:
            optimizer.state.clear()
        scaled.begin_step(Scaling(stride))
        optimizer.step(lambda: None)
        scaled.end_step()
        assert weight.item() == pytest.approx(-step, abs=1e-4)


def test_lone_node_keeps_the_bias_of_a_script_that_cycles_its_momentum():
    def cycle():
        weight = torch.nn.Parameter(torch.zeros(1))
        weight.grad = torch.ones(1)
        optimizer = torch.optim.Adam([weight])
        for momentum in (0.95, 0.85, 0.9):
            optimizer.param_groups[0]["betas"] = (momentum, 0.999)
            optimizer.step()
        return weight.item()

    stock = cycle()
    scaled.begin_step(Scaling())
    assert cycle() == stock


@pytest.mark.parametrize("kind", [{}, {"nesterov": True}, {"dampening": 0.5}], ids=str)
@pytest.mark.parametrize("kernel", [{}, {"fused": True}, {"foreach": True}], ids=str)
def test_momentum_of_sgd_fades_faster_and_its_steps_do_not_jump_when_nodes_join(kind, kernel):
    weight = torch.nn.Parameter(torch.zeros(1))
    optimizer = torch.optim.SGD([weight], lr=1.0, momentum=0.5, **kind, **kernel)

    def step(nodes, gradient=1.0):
        weight.data.zero_()
        weight.grad = torch.full((1,), gradient)
        scaled.begin_step(Scaling(nodes, nodes))
        optimizer.step()
        return weight.item()

    *_, alone = (step(1) for _ in range(30))
    assert [step(nodes) / alone for nodes in (4, 4, 16, 1)] == pytest.approx([2, 2, 4, 1])
    assert step(4, 0.0) / step(4, 0.0) == pytest.approx(2**4)
    assert optimizer.param_groups[0]["momentum"] == 0.5
