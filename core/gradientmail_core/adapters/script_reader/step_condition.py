"""Reads from a script's source which steps it waits for, as in ``if (state.global_step + 1) % self.every == 0``.

The source is read because the counter itself can't report such tests: a counter that notices comparisons would be no
plain ``int``, so checkpoints with it wouldn't load.
"""

import ast
import builtins
import copy
import dis
import inspect
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from types import CodeType, FunctionType, MethodType
from typing import Any, Final

from gradientmail_core.adapters.script_reader.effects import Effect, judge_branch, judge_call, judge_target
from gradientmail_core.adapters.script_reader.expression import PURE_FUNCTIONS, Unreadable, compute, is_of_library
from gradientmail_core.adapters.script_reader.source import parse_code

# The placeholders in an expanded expression, in which the script's names are replaced with what they stand for.
STEP = "step"  # the step counter
UNKNOWN = "unknown"  # a value that exists only while the function runs
BATCH = "batch_idx"  # the batch's index in its epoch
MAX_DEPTH: Final = 4
"""How many nested calls are followed. That reaches a hook's helpers, and keeps most of a framework unread."""
_WITHOUT_COUNTER: Final = sys.stdlib_module_names | {"torch", "accelerate", "numpy", "gradientmail_core"}
"""Packages that aren't read. They know no trainer's counter, and reading them would take most of the time."""
_PURE_CALLS: Final = frozenset({*(function.__name__ for function in PURE_FUNCTIONS), "getattr", "get", "keys"})
_EXACT: Final = {ast.Eq: ast.Eq, ast.NotEq: ast.Eq, ast.In: ast.In, ast.NotIn: ast.In}
"""The comparisons that pick out single values, each with its form without negation."""


@dataclass(frozen=True, slots=True)
class StepCondition:
    """A test in a script, such as ``global_step % 100 == 0``, that can be missed when the step counter jumps.

    Attributes:
        text: The test's source, file and line, for messages.
        test: Computes whether a value of the counter is one that the test picks out. None if that depends on the
            batch's index, or on values that exist only while the function runs.
        is_periodic: Whether the test has a ``%``.
        alternates: Whether the test is periodic and has an ``else``, so that the script does something in every step.
        counts_batches: Whether the test uses the batch's index.
        effect: The side effect of the code that depends on the test; None if it wasn't judged.
    """

    text: str
    test: Callable[[int], object] | None
    is_periodic: bool = False
    alternates: bool = False
    counts_batches: bool = False
    effect: Effect | None = None

    @property
    def may_train(self) -> bool:
        """Whether the code that depends on the test may change the training. The batch's index mostly times logs."""
        if self.alternates or self.effect is Effect.UPDATE:
            return True
        return not self.counts_batches and self.effect not in (Effect.NONE, Effect.OUTPUT)

    def holds(self, step: int) -> bool:
        """Return whether the condition is known to hold when the counter shows ``step``."""
        try:
            return self.test is not None and bool(self.test(step))
        except Exception:  # the script doesn't get here then, as with an interval of None
            return False


class ConditionReader(ast.NodeTransformer):
    """Finds the tests of a step counter in a function's syntax tree, and in the functions that it calls.

    It *expands* expressions: each name is replaced with the expression that it stands for, until only placeholders and
    known objects are left. The ``visit_`` methods do that.

    Args:
        code: The function or module that is read.
        values: The variables that the code can see, by name.
        counter: The name of the attribute that counts the steps.

    Attributes:
        effects: The side effects of the code that was read so far.
    """

    def __init__(self, code: CodeType, values: Mapping[str, object], counter: str = "global_step") -> None:
        self._code = code
        self._values = values
        self._counter = counter
        self._objects: dict[str, object] = {}  # the known objects, by the names from bind()
        self._names: dict[str, ast.expr] = {}  # the expanded value of each variable
        self._callers: tuple[CodeType, ...] = ()
        self.effects: list[Effect] = []

    def read(self, node: ast.AST, *, is_test: bool = False, has_else: bool = False) -> Iterator[StepCondition]:
        """Yield the tests of the step counter in ``node``, in the order in which they run.

        It also records the assignments in ``node``, and adds its side effects to ``effects``.

        Args:
            is_test: Whether ``node`` is used as a truth value, so that a bare ``step % 2`` counts.
            has_else: Whether the test that contains ``node`` has an ``else``.
        """
        exact = _find_exact_test(node, is_test=is_test)
        if exact is not None:
            yield from self._make_condition(node, exact, has_else=has_else)
        if isinstance(node, ast.If):
            yield from self._read_branches(node)
            return
        if isinstance(node, ast.Call):
            yield from self._follow_call(node)
        self.effects.append(judge_target(node, self._code))

        # Read the parts. A value runs before the target that it is assigned to.
        values = {name: self._expand(value) for name, value in _list_assignments(node)}
        for child in sorted(ast.iter_child_nodes(node), key=lambda part: part is not getattr(node, "value", None)):
            if isinstance(node, ast.IfExp) and child is node.test:
                yield from self.read(child, is_test=True, has_else=True)
            else:
                yield from self.read(child, is_test=isinstance(node, ast.BoolOp | ast.UnaryOp), has_else=has_else)

        # An assigned variable becomes unknown, unless its value involves a counter, or is fully known.
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            self._names[node.id] = _make_name(UNKNOWN)
        self._names |= {name: value for name, value in values.items() if _list_names(value) & {STEP, BATCH}}
        self._names |= {name: value for name, value in values.items() if UNKNOWN not in _list_names(value)}

    def _read_branches(self, node: ast.If) -> Iterator[StepCondition]:
        """Yield the tests of the step counter in an ``if`` statement: in its own test, its body and its ``else``.

        Those in its own test get the side effect of the body, unless the test is negated or the body only skips.
        """
        has_else = not all(isinstance(line, ast.If) for line in node.orelse)  # an elif doesn't count
        in_test = list(self.read(node.test, is_test=True, has_else=has_else))
        first_effect = len(self.effects)
        in_body = [condition for line in node.body for condition in self.read(line)]

        is_negated = any(isinstance(part, ast.NotEq | ast.NotIn) for part in ast.walk(node.test))
        only_skips = isinstance(node.body[0], ast.Return | ast.Continue | ast.Pass)
        if in_test and not is_negated and not only_skips:
            body_effect = judge_branch(self.effects[first_effect:])
            self.effects[first_effect:] = [body_effect]
            in_test = [replace(condition, effect=body_effect) for condition in in_test]

        in_else = [condition for line in node.orelse for condition in self.read(line)]
        yield from (*in_test, *in_body, *in_else)

    def read_function(self, function: Any, arguments: list[ast.expr], **named: ast.expr) -> Iterator[StepCondition]:
        """Yield the tests of the step counter that a call of ``function`` would run, by reading its source.

        Anything but a Python function or method is skipped, as are recursive calls, and packages such as PyTorch.

        Args:
            arguments: The call's positional arguments, as expanded expressions.
            **named: Its keyword arguments, as expanded expressions.
        """
        if type(function) not in (FunctionType, MethodType):
            return
        function = inspect.unwrap(function, stop=inspect.ismethod)
        if inspect.ismethod(function):
            arguments = [self.bind(function.__self__), *arguments]
            function = inspect.unwrap(function.__func__)
        if not isinstance(function, FunctionType) or function.__code__ in self._callers:
            return
        if str(function.__globals__.get("__name__")).partition(".")[0] in _WITHOUT_COUNTER:
            return

        code = function.__code__
        tree = parse_code(code)
        if tree is None:  # without a source, the bytecode only shows that there may be a test
            operators = {instruction.argrepr for instruction in dis.get_instructions(code)}
            if self._counter in code.co_names and operators & {"%", "==", "bool(==)"}:
                yield StepCondition(f"a test of {self._counter} in {code.co_qualname}", None)
            return

        inner = ConditionReader(code, function.__globals__, self._counter)
        inner._objects = self._objects
        inner.effects = self.effects
        inner._callers = (*self._callers, code)

        # The function's variables are unknown, except for its closure, its defaults and the call's arguments.
        inner._names = {name: _make_name(UNKNOWN) for name in (*code.co_varnames, *code.co_cellvars)}
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            inner._names[name] = ast.Attribute(self.bind(cell), "cell_contents", ast.Load())
        parameters = code.co_varnames[: code.co_argcount]
        defaults = function.__defaults__ or ()
        inner._names |= zip(reversed(parameters), map(self.bind, reversed(defaults)), strict=False)
        inner._names |= dict(zip(parameters, arguments, strict=False)) | named
        yield from inner.read(tree)

    def bind(self, value: object) -> ast.expr:
        """Remember ``value`` under a generated name, and return a syntax node with that name."""
        name = f"object_{id(value)}"
        self._objects[name] = value
        return _make_name(name)

    def visit_Name(self, node: ast.Name) -> ast.expr:
        """Replace a variable with its known expression or object, or else with the placeholder ``UNKNOWN``."""
        if node.id == BATCH:
            return node
        if node.id in self._names:
            return self._names[node.id]
        values = self._values if node.id in self._values else vars(builtins)
        return self.bind(values[node.id]) if node.id in values else _make_name(UNKNOWN)

    def visit_Attribute(self, node: ast.Attribute) -> ast.AST:
        """Replace the counter attribute, such as ``state.global_step``, with ``STEP``. Expand any other attribute."""
        return _make_name(STEP) if node.attr == self._counter else self.generic_visit(node)

    def visit_NamedExpr(self, node: ast.NamedExpr) -> ast.expr:
        return self._expand(node.value)

    def visit_Call(self, node: ast.Call) -> ast.AST:
        """Expand a call of ``super()`` or of a pure function such as ``min``. Any other call becomes ``UNKNOWN``.

        ``getattr`` of the counter becomes the placeholder ``STEP``.
        """
        match node:
            case ast.Call(func=ast.Name(id="getattr"), args=[_, ast.Constant(value=self._counter), *_]):
                return _make_name(STEP)
            case ast.Call(func=ast.Name(id="super"), args=[]) if "__class__" in self._names:
                return ast.Call(self.bind(super), [self._names["__class__"], self.visit_Name(_make_name("self"))], [])
            case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)) if name in _PURE_CALLS:
                return self.generic_visit(node)
        return _make_name(UNKNOWN)

    def _expand(self, node: ast.expr) -> ast.expr:
        """Return a copy of an expression in which each name is replaced with a placeholder or a known object."""
        expanded: ast.expr = self.visit(copy.deepcopy(node))
        return expanded

    def _compile(self, expanded: ast.expr) -> Callable[[int], object] | None:
        """Turn an expanded expression into a function of the step counter's value.

        Returns None if the expression has unknown values or the batch's index, or if it can't be computed without
        running the script's code.
        """
        if _list_names(expanded) & {UNKNOWN, BATCH}:
            return None
        used = {name: self._objects[name] for name in _list_names(expanded) - {STEP}}  # nothing else is kept alive
        # A trial with step 0 shows whether the expression can be computed at all.
        with suppress(Exception):  # a value may exist only later
            try:
                compute(expanded, lambda name: used.get(name, 0))
            except Unreadable:
                return None
        return lambda step: compute(expanded, lambda name: used.get(name, step))

    def _make_condition(self, node: ast.AST, exact: ast.Compare, *, has_else: bool) -> Iterator[StepCondition]:
        """Yield one condition for the test ``node`` if it involves the step counter or the batch's index, else none.

        Args:
            exact: The test as an ``==`` or ``in`` comparison.
        """
        expanded = self._expand(exact)
        names = _list_names(expanded)
        if names & {STEP, BATCH}:
            is_periodic = any(isinstance(part, ast.Mod) for part in ast.walk(expanded))
            yield StepCondition(
                text=f"`{ast.unparse(node)}` ({Path(self._code.co_filename).name}:{vars(node)['lineno']})",
                test=self._compile(expanded),
                is_periodic=is_periodic,
                alternates=is_periodic and has_else,
                counts_batches=BATCH in names,
            )

    def _follow_call(self, call: ast.Call) -> list[StepCondition]:
        """Read the function that ``call`` calls, if it can be found, and return its tests of the step counter.

        The call's side effects are added to ``effects``. For a library's function, or one that wasn't read, they are
        guessed from its name.
        """
        arguments = [self._expand(argument) for argument in call.args]
        named = {keyword.arg: self._expand(keyword.value) for keyword in call.keywords if keyword.arg}
        known_names = {name for argument in (*arguments, *named.values()) for name in _list_names(argument)} - {UNKNOWN}
        conditions = list[StepCondition]()
        first_effect = len(self.effects)
        function = None

        is_within_depth = len(self._callers) <= MAX_DEPTH
        if is_within_depth and (known_names or not arguments or ast.unparse(call.func).startswith(("self", "super"))):
            with suppress(Exception), warnings.catch_warnings(action="ignore"):  # it may exist only later
                function = compute(self._expand(call.func), self._objects.__getitem__)
                if hasattr(type(function), "forward"):  # calling a module runs its forward()
                    function = function.forward
                conditions = list(self.read_function(function, arguments, **named))

        was_read = len(self.effects) != first_effect
        if not was_read or is_of_library(function) or getattr(function, "__module__", "") == "logging":
            self.effects[first_effect:] = [judge_call(call)]
        return conditions


def find_conditions(method: object, *arguments: object, counter: str = "global_step") -> list[StepCondition]:
    """Read the source of ``method`` and of its callees, and return the tests that pick out single counter values.

    A test without a branch of its own gets the side effect of the whole method. So do all tests if the method saves a
    file outside of their branches.

    Args:
        *arguments: The first arguments with which ``method`` would be called. It isn't called.
        counter: The name of the attribute that counts, such as ``"current_epoch"``.
    """
    reader = ConditionReader(find_conditions.__code__, {}, counter)
    conditions = list(reader.read_function(method, [reader.bind(argument) for argument in arguments]))
    method_effect = max(reader.effects, default=Effect.UNKNOWN)
    always_saves = method_effect is Effect.SAVE
    return [
        replace(condition, effect=method_effect) if condition.effect is None or always_saves else condition
        for condition in conditions
    ]


def _find_exact_test(node: ast.AST, *, is_test: bool) -> ast.Compare | None:
    """If ``node`` picks out single values, return an ``==`` or ``in`` comparison that holds for them; otherwise None.

    ``a != b`` gives ``a == b``, and ``table.get(a)`` gives ``a in table``. A bare ``a % n`` gives ``a % n == 0`` if
    ``is_test`` says that it is used as a truth value.
    """
    match node:
        case ast.Compare(left=left, ops=[operator], comparators=right) if type(operator) in _EXACT:
            return ast.Compare(left, [_EXACT[type(operator)]()], right)
        case ast.BinOp(op=ast.Mod()) if is_test:
            return ast.Compare(node, [ast.Eq()], [ast.Constant(0)])
        case ast.Call(func=ast.Attribute(value=table, attr="get" | "pop"), args=[key, *_]):
            return ast.Compare(key, [ast.In()], [table])
    return None


def _list_assignments(node: ast.AST) -> list[tuple[str, ast.expr]]:
    """Return the name and the value of each plain variable that ``node`` assigns; empty if it is no assignment."""
    match node:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            pairs = zip(targets, values, strict=False)
            return [(target.id, value) for target, value in pairs if isinstance(target, ast.Name)]
        case (
            ast.Assign(targets=[ast.Name(id=name)], value=value)
            | ast.AnnAssign(target=ast.Name(id=name), value=ast.expr() as value)
            | ast.NamedExpr(target=ast.Name(id=name), value=value)
        ):
            return [(name, value)]
    return []


def _make_name(name: str) -> ast.Name:
    """Return a syntax node that reads the variable ``name``."""
    return ast.Name(name, ast.Load())


def _list_names(node: ast.AST) -> set[str]:
    return {part.id for part in ast.walk(node) if isinstance(part, ast.Name)}
