"""Gives all machines the same date for chat templates, which write it into samples: that of the first machine.

Special cases (Hugging Face):

* A chat template that writes today's date gets that of the first machine. Without ``gradientmail run``, create the
  callback before you apply the template.
"""

import functools
import os
import subprocess
import sys
from datetime import datetime, tzinfo
from typing import Any

from gradientmail_core.session.driver.early_agreement import EarlyAgreement
from gradientmail_core.utils.user_text import ENV_PREFIX


def make_clock(mailbox: str, secret: str | None = None, *, encrypt: bool = False) -> type[datetime]:
    """Return a ``datetime`` subclass whose ``now()`` gives the same fixed time on all machines that share ``mailbox``.

    It is the local time at which the first machine called ``now()``. If the mailbox can't be reached, it is the time of
    this process's first call.
    """

    @functools.cache
    def ask() -> datetime:
        """Agree on the time through the mailbox, in a subprocess. Fall back to this machine's time."""
        # Templates run in forked workers of Dataset.map, where a store's client may hang on its parent's threads.
        settings = {"MAILBOX": mailbox, "SECRET": secret, "ENCRYPT": "1" if encrypt else None}
        variables = os.environ | {ENV_PREFIX + name: value for name, value in settings.items() if value}
        own_time = datetime.now()
        command = [sys.executable, "-c", f"from {__name__} import _main; _main()", own_time.isoformat()]
        try:
            answer = subprocess.run(command, env=variables, stdout=subprocess.PIPE, text=True, check=False)
            return datetime.fromisoformat(answer.stdout.strip().rpartition("\n")[2])
        except (OSError, ValueError):  # the comparison of the samples shows whether that matters
            return own_time

    class FirstDay(datetime):
        """A ``datetime`` whose ``now()`` always returns the time on which the machines have agreed."""

        @classmethod
        def now(cls, tz: tzinfo | None = None) -> Any:
            return ask()

    return FirstDay


def _main() -> None:
    """In the subprocess of :func:`make_clock`, propose the time in ``sys.argv[1]``, and print the agreed one."""
    agreement = EarlyAgreement(os.environ[ENV_PREFIX + "MAILBOX"], None, encrypt=False)
    sys.stdout.write(str(agreement.agree("day", None, sys.argv[1])))
