"""What a run prints beside its events looks like them."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LOWER_CASE = re.compile(r"""(?:logger\.warning|tell)\(\s*f?["'](?:GradientMail: )?[a-z]+[ '].*""")


def test_warnings_begin_with_a_capital_letter_or_a_name():
    paths = [*ROOT.glob("core/gradientmail_core/**/*.py"), *ROOT.glob("gradientmail_*/**/*.py")]
    assert paths
    assert [text for path in paths for text in LOWER_CASE.findall(path.read_text("utf-8"))] == []
