"""The fingerprint depends on names, shapes and values, but not on the order of tensors."""

import numpy as np

from gradientmail_core.adapters.description import frozen_fingerprint
from gradientmail_core.adapters.description.frozen_fingerprint import HashedTensor, describe_tensors


def combined_digest(tensors):
    return frozen_fingerprint.combined_digest(describe_tensors(tensors))


def make_tensor(name, *chunks, shape=(4,)):
    return HashedTensor(name, shape, lambda: [np.float32(chunk) for chunk in chunks])


def test_no_tensors_have_no_fingerprint():
    assert combined_digest([]) is None


def test_fingerprint_ignores_order_and_chunks():
    a, b = make_tensor("a", [1, 2, 3, 4]), make_tensor("b", [5, 6, 7, 8])
    assert combined_digest([a, b]) == combined_digest([b, make_tensor("a", [1], [2, 3], [4])])


def test_fingerprint_covers_names_shapes_and_values():
    digests = {
        combined_digest([make_tensor("a", [1, 2, 3, 4])]),
        combined_digest([make_tensor("b", [1, 2, 3, 4])]),
        combined_digest([make_tensor("a", [1, 2, 3, 5])]),
        combined_digest([make_tensor("a", [1, 2, 3, 4], shape=(2, 2))]),
    }
    assert len(digests) == 4


def test_fingerprint_of_scalar():
    assert combined_digest([make_tensor("a", 1.0, shape=())]) != combined_digest([make_tensor("a", 2.0, shape=())])
