"""Output on a terminal and in a file."""

import io

from demo.messages import Stepped
from demo.terminal import Terminal, format_clock


class Tty(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_file_gets_no_line_for_each_step() -> None:
    out = io.StringIO()
    terminal = Terminal(out)
    terminal.show_progress({"a": Stepped(5, 2.0)}, 10)
    terminal.log_event("b is gone")
    assert out.getvalue() == "  00:00  b is gone\n"


def test_file_gets_progress_now_and_then(monkeypatch) -> None:
    out = io.StringIO()
    terminal = Terminal(out)
    for seconds in range(40):
        monkeypatch.setattr(Terminal, "seconds", seconds)
        terminal.show_progress({"a": Stepped(seconds, 2.0)}, 40)
    assert [line.split()[2] for line in out.getvalue().splitlines()] == ["15", "30"]


def test_terminal_updates_the_progress_line() -> None:
    out = Tty()
    Terminal(out).show_progress({"a": Stepped(5, 2.0, rounds=3)}, 10)
    assert out.getvalue().startswith("\r\x1b[2K")
    assert "step 5 of 10   last batch's loss a 2.00   merge 3" in out.getvalue()


def test_format_clock() -> None:
    assert format_clock(187.9) == "03:07"
