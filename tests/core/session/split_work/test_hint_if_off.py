from gradientmail_core.events import WorkRepeated
from tests.core.session.split_work.test_waiting_for_steps import train_two


def test_nodes_that_repeat_each_other_are_told_once(tmp_path):
    for _, _, events in train_two(tmp_path):
        [hint] = [event for event in events if isinstance(event, WorkRepeated)]
        assert "split_work=True" in str(hint)
