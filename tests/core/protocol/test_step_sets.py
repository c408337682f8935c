import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradientmail_core.protocol.step_sets import NO_STEPS, StepSet
from gradientmail_core.protocol.strict_json import InvalidField, canonical_json, convert

numbers = st.sets(st.integers(0, 30))


def make(steps):
    result = NO_STEPS
    for step in steps:
        result |= StepSet.between(step, step + 1)
    return result


@settings(derandomize=True, max_examples=200)
@given(numbers, numbers, st.integers(0, 35))
def test_behaves_like_a_set(a, b, count):
    assert list(make(a)) == sorted(a)
    assert (len(make(a)), bool(make(a))) == (len(a), bool(a))
    assert (make(a) | make(b), make(a) - make(b), make(a) & make(b)) == (make(a | b), make(a - b), make(a & b))
    assert list(make(a).first(count)) == sorted(a)[:count]
    assert convert(json.loads(canonical_json(make(a))), StepSet) == make(a)


@pytest.mark.parametrize("ranges", [[[2, 2]], [[-1, 2]], [[0, 2], [2, 4]], [[4, 6], [0, 2]], [[0, 1.5]], [[0]], [3]])
def test_invalid_ranges_are_rejected(ranges):
    with pytest.raises(InvalidField):
        convert({"ranges": ranges}, StepSet)
