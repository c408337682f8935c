import pytest

from gradientmail_core.algorithms.default_codec import choose_delta_codec, count_bytes, find_change_codec


def choose(parameters, steps_per_bit, affordable=("INT4", "INT8", "BF16"), **options):
    def transfer_seconds(codec):
        return 8 * count_bytes(codec, parameters) / parameters * steps_per_bit

    return choose_delta_codec(parameters, 5.0, transfer_seconds, affordable.__contains__, **options)


@pytest.mark.parametrize(("steps_per_bit", "codec"), [(10, "INT2"), (1, "INT2"), (0.2, "INT4"), (0.1, "INT8")])
def test_faster_link_gets_more_bits(steps_per_bit, codec):
    assert choose(10**9, steps_per_bit) == choose(10**6, steps_per_bit) == codec


def test_only_small_models_are_committed_in_full():
    assert (choose(10**6, 0.001), choose(10**8, 0.001)) == ("BF16", "INT8")


def test_budget_takes_bits_away_and_missing_feedback_adds_them():
    assert choose(10**9, 0.001, affordable=("INT4",)) == "INT4"
    assert choose(10**9, 10, has_feedback=False) == "INT4"


@pytest.mark.parametrize(
    ("deltas", "change"),
    [
        (["INT8", "INT2"], "INT2"),
        (["BF16", "INT8"], "INT8"),
        (["BF16"], None),
        (["F32"], None),
        (["TOPK(64/4096,INT2)"], "INT2"),
    ],
)
def test_commit_is_as_fine_as_its_coarsest_delta(deltas, change):
    assert find_change_codec(deltas) == change
