"""Finds the syntax tree of running code."""

import ast
import inspect
import warnings
from functools import lru_cache
from types import CodeType


@lru_cache(maxsize=512)
def parse_code(code: CodeType) -> ast.Module | None:
    """Return the function or module with its own line numbers; None without a source, as after ``python -c``."""
    try:
        lines, first = (inspect.findsource(code)[0], 1) if code.co_name == "<module>" else inspect.getsourcelines(code)
        is_indented = lines[0][0] in " \t"  # removing that would fail on texts of several lines
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python has shown them already
            tree = ast.parse("if True:\n" * is_indented + "".join(lines))
    except (OSError, TypeError, SyntaxError, IndexError, RecursionError, SystemError):
        return None
    return ast.increment_lineno(tree, first - 1 - is_indented)
