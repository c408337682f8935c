"""Equal values have equal fingerprints, in any dtype and memory layout."""

import torch

from gradientmail_core.adapters.description.torch_fingerprint import fingerprint, sample_weights


def test_no_tensors_have_no_fingerprint():
    assert fingerprint([]) is None


def test_torch_fingerprint_ignores_memory_layout():
    a, b = torch.randn(8, 4), torch.randn(3)
    expected = fingerprint([("a", a), ("b", b)])
    assert fingerprint([("b", b), ("a", a.t().contiguous().t())]) == expected
    assert fingerprint([("a", a[:, :]), ("b", torch.stack([b, b], 1)[:, 0])]) == expected


def test_torch_fingerprint_covers_every_value():
    a = torch.zeros(8, 4)
    changed = a.clone()
    changed[7, 3] = 1
    expected = fingerprint([("a", a)])
    others = [fingerprint([("b", a)]), fingerprint([("a", a.view(4, 8))]), fingerprint([("a", changed)])]
    assert expected not in others
    assert len(set(others)) == 3


def test_fingerprint_ignores_half_precision_format():
    for dtype in (torch.float16, torch.bfloat16):
        values = torch.randn(100).to(dtype)
        assert fingerprint([("a", values)]) == fingerprint([("a", values.float())])
    assert fingerprint([("a", torch.tensor([1 + 2**-20]))]) != fingerprint([("a", torch.tensor([1.0]))])


def test_fingerprint_covers_all_chunks(monkeypatch):
    monkeypatch.setattr("gradientmail_core.adapters.description.torch_fingerprint._CHUNK_ELEMENTS", 16)
    values = torch.arange(40.0)
    expected = fingerprint([("a", values)])
    values[39] = 0
    assert fingerprint([("a", values)]) != expected


def test_fingerprint_accepts_any_dtype():
    seen = set()
    for dtype in (torch.uint8, torch.int32, torch.bool, torch.float64, torch.complex64, torch.float8_e5m2):
        ones = torch.ones(5).to(dtype)
        seen |= {fingerprint([("a", ones)]), fingerprint([("a", torch.zeros_like(ones))])}
    assert len(seen) > 6
    assert fingerprint([("empty", torch.zeros(0)), ("scalar", torch.tensor(2.0))]) is not None


def test_samples_are_small_copies_of_the_trainable_parameters():
    model = torch.nn.Linear(100, 100, dtype=torch.float64)
    model.bias.requires_grad_(False)
    first = model.weight[0, 0].item()
    samples = sample_weights(model)
    model.reset_parameters()
    assert list(samples) == ["weight"]
    assert (len(samples["weight"]), samples["weight"][0]) == (64, first)
