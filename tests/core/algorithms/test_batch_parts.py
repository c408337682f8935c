"""Each place in the data belongs to one node, and a change of the parts holds from the same step on all nodes."""

from hypothesis import given
from hypothesis import strategies as st

from gradientmail_core.algorithms.batch_parts import BatchPart, Division, advance_divisions

SIZES = st.lists(st.integers(1, 9), min_size=1, max_size=5).map(tuple)


@given(SIZES, st.integers(0, 20))
def test_each_place_has_one_owner(sizes, pass_number):
    parts = [BatchPart(sizes, number) for number in range(len(sizes))]
    owned = [[place for place in range(sum(sizes)) if part.owns(place, pass_number)] for part in parts]
    assert tuple(map(len, owned)) == sizes
    assert sorted(place for places in owned for place in places) == list(range(sum(sizes)))


def test_node_gets_other_places_in_the_next_pass():
    part = BatchPart((4, 4), 0)
    assert [[place for place in range(8) if part.owns(place, number)] for number in (0, 1)] == [
        [0, 2, 4, 6],
        [1, 3, 5, 7],
    ]


def test_batches_add_up_to_the_part():
    assert [BatchPart((5, 4), 0).size_of_batch(batch, 2) for batch in range(4)] == [2, 3, 2, 3]
    assert [BatchPart((1, 1), 0).size_of_batch(batch, 2) for batch in range(2)] == [1, 1]
    assert [BatchPart((5,), 0).size_of_batch(batch, 2) for batch in range(2)] == [3, 3]


def test_node_that_is_behind_keeps_the_old_division():
    both, alone = Division(0, {"b": 4, "a": 4}), Division(100, {"b": 8})
    divisions = advance_divisions(advance_divisions((), both, 0), alone, 50)
    assert divisions[0].part_of("b") == BatchPart((4, 4), 1)
    assert advance_divisions(divisions, Division(120, {"b": 8}), 100) == (alone,)
