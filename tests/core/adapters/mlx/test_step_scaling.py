import pytest

mx = pytest.importorskip("mlx.core")

from mlx import nn, optimizers  # noqa: E402

from gradientmail_core.adapters.mlx.step_scaling import ScaledOptimizers, without_scaling  # noqa: E402
from gradientmail_core.algorithms.job.rate import UNSCALED, Scaling  # noqa: E402


def train(optimizer, scalings, dtype=mx.float32):
    """Return the weights after a compiled step with each scaling."""
    scaled, weights = ScaledOptimizers([optimizer]), {"w": mx.zeros(3, dtype)}
    step = mx.compile(lambda *trees: optimizer.apply_gradients(*trees), optimizer.state, optimizer.state)
    for number, scaling in enumerate(scalings):
        scaled.begin_step(scaling)
        weights = step({"w": mx.array([1.0, number, -2.0], dtype)}, weights)
        saved = without_scaling(optimizer.state)
        scaled.end_step()
        assert saved.keys() == optimizer.state.keys() == {"step", "learning_rate", "w"}
    return weights["w"]


def test_compiled_step_follows_a_changing_fleet():
    optimizer = optimizers.SGD(optimizers.linear_schedule(1.0, 1.0, 9))
    assert train(optimizer, [UNSCALED, Scaling(4, 4), Scaling(16, 16), UNSCALED])[0].item() == -(1 + 2 + 4 + 1)
    assert optimizer.learning_rate.item() == 1.0


def test_both_moments_of_adam_fade_with_the_steps_of_the_job():
    optimizer = optimizers.AdamW(0.1)
    expected = train(optimizers.AdamW(0.2, [0.9**4, 0.999**4]), [UNSCALED] * 3)
    assert mx.allclose(train(optimizer, [Scaling(4, 4)] * 3), expected, rtol=1e-3)
    assert optimizer.betas == [0.9, 0.999]


def test_plain_loop_scales_the_optimizers_of_the_model_and_its_parts():
    model = nn.Sequential(nn.Linear(1, 1))
    trees = [model.parameters(), model.layers[0].parameters(), {"shift": mx.zeros(1)}]
    found, scaled = [optimizers.SGD(1.0) for _ in trees], ScaledOptimizers((), model)
    for _ in range(2):
        scaled.begin_step(Scaling(4, 4))
        for optimizer, tree in zip(found, trees, strict=True):
            optimizer.apply_gradients(tree, tree)
    assert ["apply_single" in vars(one) for one in found] == [True, True, False]
    scaled.end_step(is_last=True)
    assert not any("apply_single" in vars(one) for one in found)


def test_half_precision_stays():
    optimizer = optimizers.Adam(0.1)
    assert train(optimizer, [Scaling(4, 4)] * 2, mx.bfloat16).dtype == optimizer.state["w"]["v"].dtype == mx.bfloat16


def test_constant_gradient_gives_equal_steps_whatever_the_momentum(monkeypatch):
    monkeypatch.setattr(mx, "compile", lambda step, *_: step)  # each new graph takes seconds
    scalings = [UNSCALED, Scaling(8, 4), UNSCALED, Scaling(2, 4)]
    weights = train(optimizers.Adam(1.0, bias_correction=True), scalings)
    assert weights[0].item() == pytest.approx(-(1 + 2 + 1 + 2), abs=1e-3)


@pytest.mark.parametrize("dtype", [mx.float32, mx.bfloat16])
@pytest.mark.parametrize("settings", [{}, {"weight_decay": 0.5}, {"dampening": 0.5}], ids=str)
def test_momentum_of_sgd_fades_without_shortening_its_steps(dtype, settings):
    optimizer = optimizers.SGD(0.125, 0.5, **settings)
    expected = train(optimizers.SGD(0.375, 0.25, **settings), [UNSCALED] * 3)
    assert mx.allclose(train(optimizer, [Scaling(2, 4)] * 3, dtype), expected, rtol=1e-2)
    assert (optimizer.momentum, optimizer.state["w"]["v"].dtype) == (0.5, dtype)
