import pytest

mx = pytest.importorskip("mlx.core")

from mlx import optimizers  # noqa: E402

from gradientmail_core.adapters.mlx_step_scaling import ScaledOptimizers, without_scaling  # noqa: E402
from gradientmail_core.algorithms.job_rate import UNSCALED, Scaling  # noqa: E402


def train(optimizer, scalings, dtype=mx.float32):
    """Return the weights after a compiled step with each scaling."""
    scaled, weights = ScaledOptimizers(), {"w": mx.zeros(3, dtype)}
    step = mx.compile(lambda *trees: optimizer.apply_gradients(*trees), optimizer.state, optimizer.state)
    for number, scaling in enumerate(scalings):
        scaled.set_scaling(scaling)
        weights = step({"w": mx.array([1.0, number, -2.0], dtype)}, weights)
        saved = without_scaling(optimizer.state)
        scaled.set_scaling()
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


def test_half_precision_stays():
    optimizer = optimizers.Adam(0.1)
    assert train(optimizer, [Scaling(4, 4)] * 2, mx.bfloat16).dtype == optimizer.state["w"]["v"].dtype == mx.bfloat16
