"""Reads a plain loop: which positions it waits for, and where it takes its own steps for the job's."""

import ast
import inspect
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

from gradientmail_core.adapters.step_counters.expression import compute
from gradientmail_core.adapters.step_counters.source import parse_code
from gradientmail_core.adapters.step_counters.step_condition import ConditionReader, StepCondition


@dataclass(frozen=True, slots=True)
class ScriptLoop:
    """The ``conditions`` on ``position`` in a loop, and ``warnings`` about what it computes wrongly in a shared job."""

    conditions: Sequence[StepCondition] = ()
    warnings: Sequence[str] = ()
    stepped: Sequence[object] = ()
    """The optimizers and schedulers whose ``step`` it seems to call in each step."""

    def is_awaited(self, position: int) -> bool:
        """Return whether the loop does something special at ``position``."""
        return any(one.holds(position) for one in self.conditions if not one.alternates)


def read_loop(frame: FrameType | None, data: object) -> ScriptLoop:
    """Return the loop in or around ``frame`` that is asking ``data`` for a batch."""
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:  # such as a progress bar
        frame = frame.f_back
    if frame is None:
        return ScriptLoop()
    code, values = frame.f_code, {**frame.f_globals, **frame.f_locals}
    if (tree := parse_code(code)) is None:
        is_own = "global_step" in values and "position" not in code.co_names
        return ScriptLoop(warnings=[_describe_counter("global_step", code.co_name)] if is_own else [])
    loops = [one for one in ast.walk(tree) if isinstance(one, ast.For | ast.While)]
    loops = [one for one in loops if one.lineno <= frame.f_lineno <= (one.end_lineno or 0)]
    if not loops:
        return ScriptLoop()
    file, counters = Path(code.co_filename).name, set(_find_counters(loops[-1]))
    decisive = {one.id: one.lineno for one in _find_deciding_names(loops[0]) if one.id in counters}
    warnings = [_describe_counter(name, f"{file}:{line}") for name, line in decisive.items()]
    for node in ast.walk(tree):
        match node:
            case ast.BinOp(op=ast.Div(), right=ast.Call(func=ast.Name(id="len"), args=[ast.Name(id=name)])):
                if values.get(name) is data and node.lineno > loops[-1].lineno and "position" not in ast.unparse(node):
                    warnings.append(
                        f"`{ast.unparse(node)}` ({file}:{node.lineno}) divides by the batches of all machines, but "
                        "this one sees only its share. For a mean loss, divide by the batches that the loop has seen."
                    )
    conditions = list(ConditionReader(code, values, "position").read(loops[-1]))
    return ScriptLoop(conditions, warnings, list(_find_stepped(loops[-1], values)))


def _find_stepped(loop: ast.For | ast.While, values: Mapping[str, object]) -> Iterator[object]:
    """Yield the objects that are stepped for each batch, or in the same block as another one, such as the optimizer."""
    for block in (loop, *(one for one in ast.walk(loop) if isinstance(one, ast.If | ast.With))):
        calls = [one.value.func for one in block.body if isinstance(one, ast.Expr) and isinstance(one.value, ast.Call)]
        owners = [one.value for one in calls if isinstance(one, ast.Attribute) and one.attr == "step"]
        for owner in owners if block is loop or len(owners) > 1 else ():
            with suppress(Exception):  # it may exist only later
                stepped = compute(owner, values.__getitem__)
                yield vars(stepped).get("scheduler", stepped)  # Accelerate wraps it


def _find_counters(loop: ast.For | ast.While) -> Iterator[str]:
    """Yield the variables that grow by one in the loop."""
    for node in ast.walk(loop):
        match node:
            case ast.AugAssign(target=ast.Name(id=name), op=ast.Add(), value=ast.Constant(value=1)):
                yield name
            case ast.For(target=ast.Tuple(elts=[ast.Name(id=name), _]), iter=ast.Call(func=ast.Name(id="enumerate"))):
                if node is loop:
                    yield name


def _find_deciding_names(loop: ast.AST) -> Iterator[ast.Name]:
    """Yield the variables on which something depends, apart from printing and from accumulating gradients."""
    for node in ast.walk(loop):
        if isinstance(node, ast.If | ast.While):
            calls = [one.func for line in node.body for one in ast.walk(line) if isinstance(one, ast.Call)]
            called = {ast.unparse(one).rpartition(".")[2] for one in calls}
            accumulates = "step" in called and "%" in ast.unparse(node.test)
            if not accumulates and not (len(node.body) == 1 and called & {"print", "info", "log"}):
                yield from (one for one in ast.walk(node.test) if isinstance(one, ast.Name))
        elif isinstance(node, ast.Assign) and ast.unparse(node.targets[0]).endswith(("lr", "['lr']")):
            yield from (one for one in ast.walk(node.value) if isinstance(one, ast.Name))


def _describe_counter(name: str, place: str) -> str:
    return (
        f"The loop's own counter `{name}` ({place}) counts only this machine's steps. With several machines, an end, "
        f"a checkpoint or a rate that depends on it comes too late. Set `{name} = loader.position` in each step, and "
        "give split() the job's end as steps=."
    )
