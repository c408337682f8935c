"""Neither the number of parameters nor that of tensors is limited."""

from pathlib import Path

import numpy as np
import pytest

import gradientmail_core as gm
from gradientmail_core.algorithms.fragment_count import MAX_FRAGMENT_ELEMENTS
from gradientmail_core.protocol.fragment_plan import manifest_layouts
from gradientmail_core.protocol.records import Manifest, parse_manifest
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.payload import Malformed, encode_payload, parse_payload
from gradientmail_core.tensors.schema import FragmentLayout, Piece, Schema, TensorSpec
from gradientmail_core.tensors.zstd_compression import compress, decompress
from tests.core.membership.parts import make_run
from tests.simulator.node import ToyModel


def test_huge_vocabulary_is_divided() -> None:
    model = ToyModel()
    experts = [TensorSpec(f"experts.{index}.weight", (1024, 1024), "matrix") for index in range(3000)]
    model.schema = Schema.of([TensorSpec("embedding", (2**18 + 1, 2**13), "embedding"), *experts])
    manifest = parse_manifest(make_run(gm.DiLoCo(), model).manifest.encode())
    assert isinstance(manifest, Manifest)
    layouts = manifest_layouts(manifest)
    assert isinstance(layouts, tuple)
    assert sum(layout.size for layout in layouts) == model.schema.elements > 2**32
    assert max(layout.size for layout in layouts) < 1.1 * MAX_FRAGMENT_ELEMENTS


def test_thousands_of_tensors_are_merged(tmp_path: Path) -> None:
    trained, joined = ToyModel(3000, 2), ToyModel(3000, 2)
    with gm.Session(trained, mailbox=tmp_path, callbacks=[]) as session:
        trained.train(np.random.default_rng(0))
        session.step()
    with gm.Session(joined, mailbox=tmp_path, callbacks=[]):
        assert all(values.all() and (values == trained.values[name]).all() for name, values in joined.values.items())


@pytest.mark.soak
def test_payload_holds_more_than_two_billion_values() -> None:
    size, codec = 2**31 + 2, get_codec("INT8")
    layout, values = FragmentLayout(0, (Piece("w", (size,), 0),)), np.zeros(size, np.float32)  # zeros need no memory
    values[-2:] = 127, -3
    body = decompress(compress(encode_payload(layout, codec, values, lambda digest: {}), 1), 2 * size)
    assert not isinstance(body, Malformed)
    payload, last = parse_payload(body, layout, codec), np.empty(2, np.float32)
    assert not isinstance(payload, Malformed)
    codec.decode(payload.parts, size - 2, size, last)
    assert last.tolist() == [127, -3]
