"""Computes the few kinds of expressions with which scripts pick steps. None of them changes an object."""

import ast
import operator
from collections.abc import Callable, Mapping
from typing import Any, Final

_OPERATORS: Final[Mapping[type, Callable[..., Any]]] = {
    ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul, ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv, ast.Mod: operator.mod, ast.Pow: operator.pow, ast.BitAnd: operator.and_,
    ast.USub: operator.neg, ast.Eq: operator.eq, ast.In: lambda item, items: len(items) > 0 and item in items,
}  # fmt: skip
_KINDS: Final = (
    *(ast.Constant, ast.Name, ast.Load, ast.Attribute, ast.Subscript, ast.Call, ast.Tuple, ast.List, ast.Set),
    *(ast.UnaryOp, ast.BinOp, ast.Compare, ast.BoolOp, ast.Or, *_OPERATORS),
)


def is_computable(expression: ast.expr) -> bool:
    """Return whether :func:`compute` knows all parts of ``expression``."""
    return all(isinstance(part, _KINDS) for part in ast.walk(expression))


def compute(expression: ast.expr, look_up: Callable[[str], object]) -> Any:
    """Return the value of ``expression``. The caller makes sure that it calls only functions without effects."""
    match expression:
        case ast.Constant(value=value):
            return value
        case ast.Name(id=name):
            return look_up(name)
        case ast.Attribute(value=owner, attr=name):
            return getattr(compute(owner, look_up), name)
        case ast.BinOp(left=left, op=kind, right=right) | ast.Compare(left=left, ops=[kind], comparators=[right]):
            return _OPERATORS[type(kind)](compute(left, look_up), compute(right, look_up))
    parts = [compute(part, look_up) for part in ast.iter_child_nodes(expression) if isinstance(part, ast.expr)]
    match expression:
        case ast.UnaryOp():
            return -parts[0]
        case ast.BoolOp():
            return next(filter(None, parts), parts[-1])
        case ast.Call():
            return parts[0](*parts[1:])
        case ast.Subscript():  # a defaultdict would add the key
            return parts[0].get(parts[1]) if isinstance(parts[0], dict) else parts[0][parts[1]]
    return tuple(parts)
