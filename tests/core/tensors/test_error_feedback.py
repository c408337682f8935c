import numpy as np
import pytest

from gradientmail_core.tensors.codecs import BLOCK, get_codec
from gradientmail_core.tensors.error_feedback import (
    ErrorFeedback,
    FeedbackEncoder,
    Residual,
    add_pending,
    allocate_residual,
    reset_feedback,
    resolve_pending,
    use_codec,
)
from tests.core.tensors.encoding import read_residual

LOSSY = ["F16", "BF16", "F8_E4M3", "F4", "F4_E3M0", "INT8", "INT4", "INT2", "TOPK(64/4096,INT2)", "TOPK(412/4096,F4)"]


def make_noise(size, seed=0):
    return np.random.default_rng(seed).standard_normal(size, dtype=np.float32)


def send(name, delta, earlier, dtype="F32", decay=1.0):
    """Return what arrives of a delta, and the new residual."""
    encoder = FeedbackEncoder(get_codec(name), earlier, allocate_residual(delta.size, dtype), decay)
    encoded = encoder.encode(delta.size, lambda start, out: np.copyto(out, delta[start : start + out.size]))
    decoded = np.empty_like(delta)
    encoder.codec.decode(encoded.parts, 0, delta.size, decoded)
    return decoded, encoder.residual


def compute_mean_error(name, rounds, dtype, feedback=True):
    """Return the relative error of the sum of all decoded deltas."""
    delta, residual, received = make_noise(5000), Residual(), np.zeros(5000)
    for _ in range(rounds):
        decoded, residual = send(name, delta, residual if feedback else Residual(), dtype)
        received += decoded
    return float(np.linalg.norm(delta - received / rounds) / np.linalg.norm(delta))


@pytest.mark.sweep
@pytest.mark.parametrize("dtype", ["F32", "BF16"])
@pytest.mark.parametrize("name", LOSSY)
def test_error_feedback_removes_mean_error(name, dtype):
    first = compute_mean_error(name, 1, dtype)
    assert first > 0
    sparse = name.startswith("TOPK")
    few, many = compute_mean_error(name, 40, dtype), compute_mean_error(name, 240 if sparse else 120, dtype)
    assert many < max(few / 1.8, first / 60)
    assert many < (0.2 if sparse else first / 12)
    assert compute_mean_error(name, 40, dtype, feedback=False) > first * 0.99


def test_sent_sum_plus_residual_is_exact():
    size = 5 * BLOCK + 5
    residual, expected, received = Residual(), np.zeros(size), np.zeros(size)
    for round in range(5):
        decoded, residual = send("INT4", delta := make_noise(size, round), residual)
        expected, received = expected + delta, received + decoded
    assert np.allclose(received + residual.values, expected, atol=1e-5)


def test_decay_scales_the_residual():
    decoded, _ = send("F32", make_noise(100), Residual(np.full(100, 2, np.float32)), decay=0.5)
    assert np.array_equal(decoded, make_noise(100) + np.float32(1))


def test_bf16_residual_takes_half_the_memory():
    decoded, residual = send("INT2", make_noise(1000), Residual(), "BF16")
    assert residual.values.nbytes == 2000
    assert np.allclose(read_residual(residual), make_noise(1000) - decoded, rtol=2**-8)


OLD, NEW = Residual(np.zeros(1, np.float32)), Residual(np.ones(1, np.float32))


def test_residual_changes_only_if_snapshot_was_merged():
    pending_state = add_pending(ErrorFeedback("INT2", OLD), "abc", NEW)
    assert pending_state.current is OLD
    merged = resolve_pending(pending_state, {"abc", "def"})
    assert merged.current is NEW and merged.pending is None
    refused = resolve_pending(pending_state, {"def"})
    assert refused.current is OLD and refused.pending is None
    assert resolve_pending(refused, {"abc"}).current is OLD


def test_newer_snapshot_replaces_pending_one():
    pending_state = add_pending(add_pending(ErrorFeedback("INT2", OLD), "abc", Residual()), "def", NEW)
    assert resolve_pending(pending_state, {"abc"}).current is OLD
    assert resolve_pending(pending_state, {"def"}).current is NEW


def test_reset_and_codec_change_clear_residual():
    pending_state = add_pending(ErrorFeedback("INT2", OLD), "abc", NEW)
    for cleared in (reset_feedback(pending_state), use_codec(pending_state, "F4")):
        assert cleared.current.values is None and cleared.pending is None
        assert resolve_pending(cleared, {"abc"}).current.values is None
    assert use_codec(pending_state, "F4").codec == "F4" and use_codec(pending_state, "INT2") is pending_state
