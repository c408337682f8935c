from gradientmail_core.events import FragmentAligned, RunCreated, SessionSummary, TokensAccounted
from gradientmail_core.session.runtime.event_counts import MAX_DECISIONS_KEPT, SessionStatistics


def test_newest_round_is_described() -> None:
    statistics = SessionStatistics("a")
    assert statistics.describe_newest_round() == {}
    statistics.add_event(FragmentAligned(0, 4, 20, participants=3, tokens=90, merged=True, cosine=0.5))
    assert statistics.describe_newest_round() == {"participants": 3.0, "cosine": 0.5}
    statistics.add_event(FragmentAligned(1, 5, 25, participants=1, tokens=30, merged=False, cosine=None))
    assert statistics.describe_newest_round() == {"participants": 1.0} and statistics.merged_rounds == 1


def test_newest_decisions_are_kept() -> None:
    statistics = SessionStatistics("a")
    statistics.add_event(RunCreated("5a" * 16, "memory://", 2, 100))
    for round in range(MAX_DECISIONS_KEPT + 2):
        statistics.add_event(TokensAccounted(0, round, 10, 0))
    assert [event.round for event in statistics.decisions] == list(range(2, MAX_DECISIONS_KEPT + 2))


def test_merges_while_no_other_node_trained_are_counted() -> None:
    statistics = SessionStatistics("a")

    def merge(participants: int, others_training: int) -> int:
        event = FragmentAligned(0, 1, 5, participants, 30, merged=True, cosine=None, others_training=others_training)
        statistics.add_event(event)
        return statistics.lone_merges

    assert merge(1, others_training=0) == 1
    assert merge(1, others_training=1) == 2, "this merge had begun without the other node"
    assert merge(2, 1) == merge(1, 1) == 2, "the other node trained, but its work wasn't merged"
    assert [merge(2, 0), merge(1, 0)] == [2, 3]
    assert (statistics.merges, statistics.shared_merges) == (6, 2)


def test_summary_says_how_much_training_of_others_a_dollar_bought() -> None:
    statistics = SessionStatistics("a")
    statistics.add_event(TokensAccounted(0, 1, merged=30, carried=0))
    statistics.add_event(FragmentAligned(0, 1, 5, participants=3, tokens=90, merged=True, cosine=None))
    summary = SessionSummary("a", "", 5, 1, 1, 0, 0.0, 0, 0, (), (), 0.5, "Shop", statistics.tokens_of_others)
    assert "(120 data units of other machines per dollar)" in str(summary)


def test_summary_counts_a_merge_of_all_fragments_once():
    whole, parts = (SessionSummary("a", "", 5, 16, 16, 0, 0.0, 0, 0, (), (), fragments=count) for count in (1, 8))
    assert "16 of them with other machines. " in str(whole)
    assert "with 2 merges, 2 of them with other machines. " in str(parts)
