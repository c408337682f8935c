import numpy as np

from gradientmail_core.protocol import base_parts
from gradientmail_core.protocol.committed_payloads import encode_section
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.schema import FragmentLayout, Piece

SIZES = (4000, 10, 0, 4000, 30, 300_000)
LAYOUT = FragmentLayout(0, tuple(Piece(f"w{n}", (size,), sum(SIZES[:n])) for n, size in enumerate(SIZES)))


def test_smallest_tensors_form_a_part_of_their_own():
    assert base_parts.divide_base([LAYOUT]) == ([(2, 1, 4, 0)], [[(3,), (5,)]])


def test_parts_are_stored_exactly_in_the_shortest_format():
    values = np.random.default_rng(0).standard_normal(LAYOUT.size, np.float32)
    values.view(np.uint32)[-SIZES[-1] :] &= 0xFFFF0000
    parts = [base_parts.describe_part(LAYOUT, values, pieces) for pieces in ((2, 1, 4, 0), (3,), (5,))]
    assert [part.codec for part in parts] == ["F32", "F32", "BF16"]
    restored = np.zeros_like(values)
    for part in parts:
        gathered, layout = base_parts.gather_part(LAYOUT, values, part), base_parts.make_part_layout(LAYOUT, part)
        assert encode_section("parameters", layout, get_codec(part.codec), gathered)[1] == part.sha256
        base_parts.scatter_part(LAYOUT, restored, part, gathered)
    assert restored.tobytes() == values.tobytes()
