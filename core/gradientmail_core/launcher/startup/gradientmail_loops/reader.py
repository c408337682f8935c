"""Imports ``loop_facts`` and ``loop_syntax``, which analyze a script's loops, without the library around them.

Importing the library itself would load NumPy before the script has begun.
"""

import sys
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING or __package__ != "gradientmail_loops":
    from gradientmail_core.adapters.script_reader import loop_facts, loop_syntax
else:
    sys.modules[__package__].__path__.append(str(Path(__file__).parents[3] / "adapters" / "script_reader"))
    from gradientmail_loops import loop_facts, loop_syntax

__all__ = ["loop_facts", "loop_syntax"]
