"""Messages as lines of JSON."""

import pytest

from demo.messages import Ended, Message, Notice, Started, Stepped, from_line, to_line


@pytest.mark.parametrize(
    "message",
    [Started(3), Stepped(5, 2.25, 2, 10, 99), Notice("b is gone"), Ended(9)],
)
def test_messages_round_trip(message: Message) -> None:
    assert from_line(to_line(message) + "\n") == message


@pytest.mark.parametrize("line", ["", "GPU available: False", "[1]", '{"kind": "no"}', '{"kind": "said", "x": 1}', "{"])
def test_other_output_is_ignored(line: str) -> None:
    assert from_line(line) is None
