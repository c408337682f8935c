"""Computes the few kinds of expressions with which scripts pick steps. It runs none of a script's code."""

import ast
import inspect
import math
import operator
from collections.abc import Callable, Iterator, Mapping
from types import BuiltinMethodType, FunctionType
from typing import Any, Final, cast

_OPERATORS: Final[Mapping[type, Callable[..., Any]]] = {
    ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul, ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv, ast.Mod: operator.mod, ast.Pow: operator.pow, ast.BitAnd: operator.and_,
    ast.USub: operator.neg, ast.Eq: operator.eq, ast.In: lambda item, items: len(items) > 0 and item in items,
}  # fmt: skip
PURE_FUNCTIONS: Final = (int, float, min, max, abs, round, len, range, math.ceil, math.floor)
_LIBRARIES: Final = frozenset(
    {"builtins", "collections", "numpy", "omegaconf", "torch", "transformers", "peft"}
    | {"lightning", "lightning_fabric", "pytorch_lightning", "gradientmail_core"}
)


class Unreadable(Exception):
    """An expression can't be computed safely: it would run the script's own code, or its syntax isn't supported."""


def is_of_library(definition: object) -> bool:
    """Return whether a class or function is defined in a known library, such as Python's builtins or PyTorch.

    The containers and properties of these libraries are trusted to only return values.
    """
    return str(getattr(definition, "__module__", "")).partition(".")[0] in _LIBRARIES


def compute(expression: ast.expr, look_up: Callable[[str], object]) -> Any:
    """Evaluate the syntax tree of a simple expression, without running any of the script's own code.

    It supports constants, variables, attributes, items, arithmetic, ``==``, ``in``, ``or`` and a few pure functions.
    Errors of these operations are passed on.

    Args:
        look_up: Returns the value of a variable by its name.

    Raises:
        Unreadable: For other syntax, and for objects whose operations would run the script's code.
    """
    parts = [compute(part, look_up) for part in ast.iter_child_nodes(expression) if isinstance(part, ast.expr)]
    match expression:
        case ast.Constant(value=value):
            return value
        case ast.Name(id=name):
            return look_up(name)
        case ast.Attribute(attr=name):
            return _get_attribute(parts[0], name)
        case ast.Call() if parts[0] is getattr or parts[0] is super:
            return (_get_attribute if parts[0] is getattr else super)(*parts[1:])
        case _ if not all(is_of_library(type(part)) and not isinstance(part, Iterator) for part in parts):
            pass  # an operation on these values could run the script's code, or consume an iterator
        case ast.BinOp(op=op) | ast.UnaryOp(op=op) | ast.Compare(ops=[op]) if type(op) in _OPERATORS:
            return _OPERATORS[type(op)](*parts)
        case ast.BoolOp(op=ast.Or()):
            return next(filter(None, parts), parts[-1])
        case ast.Call(keywords=[]) if parts[0] in PURE_FUNCTIONS or _reads_dictionary(parts[0]):
            return parts[0](*parts[1:])
        case ast.Subscript():  # a defaultdict would add the key
            return parts[0].get(parts[1]) if isinstance(parts[0], dict) else parts[0][parts[1]]
        case ast.Tuple() | ast.List() | ast.Set():
            return tuple(parts)
    raise Unreadable


def _reads_dictionary(method: object) -> bool:
    """Return whether ``method`` is the built-in ``get`` or ``keys`` of a dictionary."""
    is_of_dictionary = isinstance(method, BuiltinMethodType) and isinstance(method.__self__, dict)
    return is_of_dictionary and getattr(method, "__name__", "") in ("get", "keys")


def _get_attribute(owner: Any, name: str, *default: object) -> object:
    """Return ``getattr(owner, name, *default)``, unless that could have side effects.

    Raises :class:`Unreadable` if it would run the script's own code, such as a property, or start a logger.
    """
    try:
        attribute = inspect.getattr_static(cast(Any, owner).__self__ if type(owner) is super else owner, name)
        getter = attribute.fget if type(attribute) is property else getattr(type(attribute), "__get__", None)
    except AttributeError:
        getter = getattr(type(owner), "__getattr__", None)
    functions = (getter, type(owner).__getattribute__)
    runs_script_code = any(type(function) is FunctionType and not is_of_library(function) for function in functions)
    if runs_script_code or name in ("experiment", "log_dir"):  # these open a logger's connection
        raise Unreadable
    return getattr(owner, name, *default)
