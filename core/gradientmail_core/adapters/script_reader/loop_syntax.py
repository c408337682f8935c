"""Finds names, assignments and calls in a syntax tree. The launcher loads this without the package around it."""

import ast
import re
from collections.abc import Iterable, Iterator
from typing import Final

AVERAGING: Final = re.compile(r"(\b|_)ema(\b|_)\w*\.(step|update)$|update_(ema|parameters)$|ema_update$")
"""Matches the names of functions that update a moving average, such as ``ema_model.step``."""
_SCOPES: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)
_COMPREHENSIONS: Final = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)


def walk(nodes: Iterable[ast.AST], *skipped: type) -> Iterator[ast.AST]:
    """Yield the syntax nodes and all their descendants, depth first, with an assignment's value before its target.

    Definitions of functions and classes, lambdas, and nodes of the ``skipped`` types are left out with all inside them.
    """
    pending = [*nodes][::-1]
    skipped = (*_SCOPES, ast.expr_context, *skipped)
    while pending:
        node = pending.pop()
        if not isinstance(node, skipped):
            yield node
            children = [*ast.iter_child_nodes(node)]
            is_assignment = isinstance(node, ast.Assign | ast.AnnAssign | ast.NamedExpr)
            pending += children if is_assignment else children[::-1]


def name_of(node: ast.AST) -> str:
    """Return the source text of a variable, an attribute, an item or a call, such as ``a.b[0]`` or ``a.step()``.

    A call's arguments are left out. Any other node gives an empty text.
    """
    match node:
        case ast.Name(name):
            return name
        case ast.Attribute(owner, name):
            return f"{name_of(owner)}.{name}"
        case ast.Subscript(owner, key):
            return f"{name_of(owner)}[{ast.unparse(key)}]"
        case ast.Call(function):
            return f"{name_of(function)}()"
    return ""


def list_owners(name: str) -> list[str]:
    """Return the objects that contain an attribute or item, outermost first: ``a`` and ``a.b`` for ``a.b[0]``."""
    return [name[: separator.start()] for separator in re.finditer(r"[.\[]", name)]


def list_uses(nodes: Iterable[ast.AST], *skipped: type) -> Iterator[tuple[str, type]]:
    """Yield each use of a variable, attribute or item in the nodes, in order, except a comprehension's own variables.

    Args:
        *skipped: Types of nodes that aren't searched.

    Yields:
        The name, and the kind of use: ``ast.Load``, ``ast.Store`` or ``ast.Del``. ``x += 1`` gives ``ast.AugAssign``
        and then ``ast.Store``.
    """
    hidden: set[ast.AST] = set()
    for node in walk(nodes, *skipped):
        if isinstance(node, _COMPREHENSIONS):
            loop_variables = find_writes(generator.target for generator in node.generators)
            inside = {*walk([node])} - {*walk([node.generators[0].iter])}
            hidden |= {part for part in inside if isinstance(part, ast.Name) and part.id in loop_variables}
        elif isinstance(node, ast.AugAssign):
            yield name_of(node.target), ast.AugAssign
        elif isinstance(node, ast.Name | ast.Attribute | ast.Subscript) and node not in hidden:
            yield name_of(node), type(node.ctx)


def find_reads(nodes: Iterable[ast.AST], *skipped: type) -> set[str]:
    """Return the names of the variables, attributes and items that the nodes read. ``total += 1`` doesn't count.

    Nodes of the ``skipped`` types aren't searched.
    """
    return {name for name, use in list_uses(nodes, *skipped) if use is ast.Load}


def find_writes(nodes: Iterable[ast.AST]) -> set[str]:
    """Return the names of the variables, attributes and items that the nodes assign to."""
    return {name for name, use in list_uses(nodes) if use is ast.Store}


def find_renewed(nodes: Iterable[ast.AST]) -> set[str]:
    """Return the names whose first use in the nodes is an assignment, so that their earlier value is never read."""
    first_uses: dict[str, type] = {}
    for name, use in list_uses(nodes):
        first_uses.setdefault(name, use)
    return {name for name, use in first_uses.items() if use is ast.Store}


def list_assignments(nodes: Iterable[ast.AST]) -> Iterator[tuple[str, ast.expr]]:
    """Yield each name that ``=`` sets, with the expression that its value comes from."""
    for node in walk(nodes, ast.expr):
        match node:
            case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)) if len(targets) == len(values):
                yield from zip(map(name_of, targets), values, strict=True)
            case ast.Assign(targets, value):
                yield from ((name, value) for name in sorted(find_writes(targets)))
            case ast.AnnAssign(target, _, ast.expr() as value):
                yield name_of(target), value


def list_counters(lines: Iterable[ast.AST]) -> Iterator[str]:
    """Yield the names that these statements raise by one, as ``n += 1`` or ``n = n + 1``. Nested ones don't count."""
    for line in lines:
        match line:
            case ast.AugAssign(target, ast.Add(), ast.Constant(int(1))):
                yield name_of(target)
            case ast.Assign([target], ast.BinOp(old, ast.Add(), ast.Constant(int(1)))):
                if name_of(target) == name_of(old):
                    yield name_of(target)


def trains(node: ast.AST) -> bool:
    """Return whether a syntax node is a call of ``.backward()``, or of an optimizer's or scheduler's ``.step()``.

    Any ``.step()`` without positional arguments counts, unless its name suggests a moving average.
    """
    match node:
        case ast.Call(ast.Attribute(attr="backward")):
            return True
        case ast.Call(ast.Attribute(attr="step") as function, []):
            return not AVERAGING.search(name_of(function))
    return False


def opens(node: ast.AST, method: str) -> bool:
    """Return whether a syntax node is a ``with`` or a ``for`` statement over a call such as ``x.method(...)``."""
    match node:
        case ast.With([ast.withitem(value), *_]) | ast.For(iter=value):
            return name_of(value).endswith(f".{method}()")
    return False
