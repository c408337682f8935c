"""Finds the syntax tree of running code."""

import ast
import inspect
import linecache
import warnings
from functools import lru_cache
from tokenize import TokenError
from types import CodeType


@lru_cache(maxsize=512)
def parse_code(code: CodeType) -> ast.Module | None:
    """Return the syntax tree of a function's or module's code object, with the line numbers of its file.

    An indented function is wrapped in ``if True:``. Returns None if there is no source that parses, as after ``python
    -c``. The results are cached.
    """
    # inspect.getsource() would resolve the paths of all modules first, which takes a second with a framework.
    linecache.checkcache(code.co_filename)
    lines = linecache.getlines(code.co_filename)
    first_line = 1
    try:
        if code.co_name != "<module>":
            lines = inspect.getblock(lines[code.co_firstlineno - 1 :])
            first_line = code.co_firstlineno
        # Indented code gets a line before it, because removing the indentation would fail on strings of several lines.
        added_lines = ["if True:\n"] if lines[0][0] in " \t" else []
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python has shown them already
            tree = ast.parse("".join(added_lines + lines))
    except (TokenError, SyntaxError, IndexError, RecursionError, SystemError):
        return None
    return ast.increment_lineno(tree, first_line - 1 - len(added_lines))
