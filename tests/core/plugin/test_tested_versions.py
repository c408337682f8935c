from pathlib import Path

import pytest

from gradientmail_core.plugin import tested_versions
from gradientmail_core.plugin.tested_versions import NEWEST_TESTED, check_internals, warn_if_untested


def test_newest_tested_versions_are_the_pins():
    pins = (Path(__file__).parents[3] / "requirements" / "dev.txt").read_text()
    assert [name for name, version in NEWEST_TESTED.items() if f"\n{name}=={version}\n" not in pins] == []


@pytest.mark.parametrize(("installed", "count"), [("1.9.0", 0), ("1.21.0", 0), ("1.21.1.dev0", 1), ("2.0", 1)])
def test_newer_trainer_is_named_once(installed, count, monkeypatch, caplog):
    monkeypatch.setitem(NEWEST_TESTED, "trl", "1.21.0")
    monkeypatch.setattr(tested_versions, "version", lambda name: installed)
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    warn_if_untested.cache_clear()
    for _ in range(2):
        check_internals("", ["strip"], "trl", "0.20")
    assert caplog.text.count(f"trl {installed} is newer") == caplog.text.count("gradientmail compare") == count
