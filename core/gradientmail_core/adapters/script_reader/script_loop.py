"""Reads the source of a hand-written loop: which steps it waits for, and what it gets wrong in a shared job.

A typical mistake is to count this machine's steps, and to use that count as if it were the whole job's.
"""

import ast
import inspect
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any, Final

from gradientmail_core.adapters.script_reader.expression import compute
from gradientmail_core.adapters.script_reader.loop_average import LoopAverage, find_averages
from gradientmail_core.adapters.script_reader.source import parse_code
from gradientmail_core.adapters.script_reader.step_condition import STEP, ConditionReader, StepCondition

_LOGGING: Final = ("print", "write", "log", "info", "debug", "add_scalar", "set_postfix", "set_description")
_SEE_ALL_STEPS: Final = "Put the forward and backward pass under `if loader.is_mine:`, and the loop sees all batches."


@dataclass(frozen=True, slots=True)
class ScriptLoop:
    """The findings in the source of a hand-written training loop.

    Attributes:
        conditions: The loop's tests of the job's step count, such as ``loader.position % 100 == 0``.
        warnings: Messages about values that the loop computes wrongly when machines share its steps.
        counter_warnings: The messages in place of ``warnings``, if the loop sees the steps of all machines.
        caches: Expressions such as ``latents[index]``, which look something up by the batch's index.
        averages: The moving averages that the loop updates in each step.
        has_break: Whether the loop contains a ``break`` or a ``return``.
        decides_by_count: Whether the first of the ``warnings`` is about a count on which the training may depend.
    """

    conditions: Sequence[StepCondition] = ()
    warnings: Sequence[str] = ()
    caches: Sequence[str] = ()
    averages: Sequence[LoopAverage] = ()
    has_break: bool = False
    counter_warnings: Sequence[str] = ()
    decides_by_count: bool = False

    @property
    def awaited(self) -> list[StepCondition]:
        """The conditions that pick out special steps: those that can be computed, and don't alternate with an else."""
        return [condition for condition in self.conditions if condition.test is not None and not condition.alternates]


class _CounterReader(ConditionReader):
    """A :class:`ConditionReader` that also treats the script's own ``variable`` as the step counter."""

    variable: str | None = None

    def visit(self, node: ast.AST) -> Any:
        """Replace the script's counter variable with the placeholder for the step, and expand other nodes as usual."""
        if isinstance(node, ast.Name | ast.Attribute) and ast.unparse(node) == self.variable:
            return ast.Name(STEP, ast.Load())
        return super().visit(node)


def find_loop_frame(frame: FrameType | None) -> FrameType | None:
    """Return ``frame`` or its nearest caller that isn't a generator; None if there is none.

    From inside a generator, that is the loop which reads it, also through other generators, such as a progress bar.
    """
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
        frame = frame.f_back
    return frame


def read_loop(
    frame: FrameType | None, data: object, batches: int = 0, counter: str | None = None, kept: Sequence[str] = ()
) -> ScriptLoop:
    """Read the source of the loop that is asking ``data`` for a batch, and return its conditions and mistakes.

    Args:
        frame: The frame that runs the loop, or that of a generator which the loop reads.
        data: The object that the loop iterates over.
        batches: The number of batches in an epoch; 0 if it is unknown.
        counter: The name of the script's variable that is kept at the job's step count.
        kept: The names of further variables that follow the job. They cause no warnings.
    """
    frame = find_loop_frame(frame)
    if frame is None:
        return ScriptLoop()
    code = frame.f_code
    values = {**frame.f_globals, **frame.f_locals}
    tree = parse_code(code)
    if tree is None:  # without a source, only the counter's usual name can be recognized
        has_own_counter = "global_step" in values and "position" not in code.co_names and counter is None
        if not has_own_counter:
            return ScriptLoop()
        counted = "global_step", code.co_name
        return ScriptLoop(
            warnings=[_describe_counter(*counted)],
            counter_warnings=[_describe_late_counter(*counted)],
            decides_by_count=True,
        )

    # Find the loops around the running line, outermost first.
    loops = [node for node in ast.walk(tree) if isinstance(node, ast.For | ast.While)]
    loops = [loop for loop in loops if loop.lineno <= frame.f_lineno <= (loop.end_lineno or 0)]
    if not loops:
        return ScriptLoop()
    batch_loop = loops[-1]
    file = Path(code.co_filename).name

    # Warn if a decision depends on a count of only this machine's steps.
    counters = set(find_counters(batch_loop)) - {counter, *kept}
    restarted = counters.intersection(_find_restarted(loops))
    counter_lines = {use.id: use.lineno for use in _find_deciding_names(loops[0]) if use.id in counters - restarted}
    count_lines = {use.id: use.lineno for use in _find_deciding_names(batch_loop) if use.id in restarted}
    counter_warnings = [_describe_late_counter(name, f"{file}:{line}") for name, line in counter_lines.items()]
    warnings = [_describe_counter(name, f"{file}:{line}") for name, line in counter_lines.items()]
    warnings += [_describe_batch_count(name, f"{file}:{line}") for name, line in count_lines.items()]

    # Warn about a mean over len(data).
    for node in ast.walk(tree):
        match node:
            case ast.BinOp(op=ast.Div(), right=ast.Call(func=ast.Name(id="len"), args=[ast.Name(id=name)])):
                if values.get(name) is data and node.lineno > batch_loop.lineno and "position" not in ast.unparse(node):
                    warnings.append(
                        f"`{ast.unparse(node)}` ({file}:{node.lineno}) divides by the batches of all machines, but "
                        f"this one sees only its share. {_SEE_ALL_STEPS} Or divide by loader.batches_seen."
                    )

    reader = _CounterReader(code, values, "position")
    reader.variable = counter
    conditions = list(reader.read(batch_loop))
    averages = list(find_averages(batch_loop, values))
    has_break = any(isinstance(node, ast.Break | ast.Return) for node in ast.walk(batch_loop))
    caches = find_caches(batch_loop, values, batches)
    return ScriptLoop(
        conditions, warnings, caches, averages, has_break, counter_warnings, bool(counter_lines or count_lines)
    )


def find_caches(loop: ast.AST, values: Mapping[str, Any], batches: int) -> list[str]:
    """Return the expressions, such as ``latents[index]``, that look up data by the index of the loop's ``enumerate``.

    Only containers count that the loop doesn't write, and that have an entry for each batch.

    Args:
        values: The script's variables by name.
        batches: The number of batches in an epoch. With 0, nothing is found.
    """
    caches = []
    match loop:
        case ast.For(target=ast.Tuple(elts=[*_, ast.Name(id=index), _])) if "enumerate(" in ast.unparse(loop.iter):
            uses = [node for line in loop.body for node in ast.walk(line) if isinstance(node, ast.Name | ast.Subscript)]
            written = {ast.unparse(use) for use in uses if isinstance(use.ctx, ast.Store)}
            for use in uses:
                if isinstance(use, ast.Subscript) and ast.unparse(use.slice) == index:
                    is_constant = written.isdisjoint([index, ast.unparse(use), ast.unparse(use.value)])
                    with suppress(Exception):  # it may exist only with some flag
                        if is_constant and 0 < batches <= len(compute(use.value, values.__getitem__)):
                            caches.append(ast.unparse(use))
    return caches


def find_counters(loop: ast.AST) -> Iterator[str]:
    """Yield the names of the variables that count in a loop: those with ``+= 1``, and its own ``enumerate`` index."""
    for node in ast.walk(loop):
        match node:
            case ast.AugAssign(target=ast.Name(id=name), op=ast.Add(), value=ast.Constant(value=1)):
                yield name
            case ast.For(target=ast.Tuple(elts=[ast.Name(id=name), _]), iter=ast.Call(func=ast.Name(id="enumerate"))):
                if node is loop:
                    yield name


def _find_restarted(loops: Sequence[ast.For | ast.While]) -> Iterator[str]:
    """Yield the names of the variables that start again in each epoch, which is a pass of the second innermost loop.

    ``loops`` are nested, the outermost first. Nothing is yielded if there is only one.
    """
    if len(loops) < 2:
        return
    epoch_loop, batch_loop = loops[-2:]
    targets = [target for line in epoch_loop.body if isinstance(line, ast.Assign) for target in line.targets]
    if isinstance(batch_loop, ast.For):
        targets.append(batch_loop.target)
    yield from (node.id for target in targets for node in ast.walk(target) if isinstance(node, ast.Name))


def _find_deciding_names(loop: ast.AST) -> Iterator[ast.Name]:
    """Yield the uses of variables in a loop's ``if`` and ``while`` tests, and in assignments of a learning rate.

    Tests that only guard a log, or that accumulate gradients with ``%``, are left out.
    """
    for node in ast.walk(loop):
        if isinstance(node, ast.If | ast.While):
            accumulates = any("step" in _name_calls(line) for line in node.body) and "%" in ast.unparse(node.test)
            if not accumulates and not _only_logs([*node.body, *node.orelse], loop):
                yield from (part for part in ast.walk(node.test) if isinstance(part, ast.Name))
        elif isinstance(node, ast.Assign) and ast.unparse(node.targets[0]).endswith(("lr", "['lr']")):
            yield from (part for part in ast.walk(node.value) if isinstance(part, ast.Name))


def _only_logs(body: Sequence[ast.stmt], loop: ast.AST) -> bool:
    """Return whether each line of ``body`` logs, or resets a sum that the ``loop`` reads only in these lines."""
    in_body = {part for line in body for part in ast.walk(line)}
    outside = [part for part in ast.walk(loop) if part not in in_body]
    sums = {ast.unparse(part.target) for part in outside if isinstance(part, ast.AugAssign)}
    read = {part.id for part in outside if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Load)}
    logged = {part.id for part in in_body if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Load)}

    def is_harmless(line: ast.stmt) -> bool:
        match line:
            case ast.If():  # such as `if is_main:`
                return all(map(is_harmless, [*line.body, *line.orelse]))
            case ast.Assign(targets=[ast.Name(id=name)], value=ast.Constant(value=0)):
                return name in (logged & sums) - read
            case ast.Expr(value=ast.Call(func=function)):
                return ast.unparse(function).rpartition(".")[2] in _LOGGING
        return False

    return all(map(is_harmless, body))


def _name_calls(line: ast.stmt) -> set[str]:
    """Return the last parts of the names that a statement calls, such as ``step`` for ``optimizer.step()``."""
    return {ast.unparse(part.func).rpartition(".")[2] for part in ast.walk(line) if isinstance(part, ast.Call)}


def _describe_counter(name: str, place: str) -> str:
    """Return the warning that the script's counter ``name``, used at ``place``, counts only this machine's steps."""
    return (
        f"The loop's own counter `{name}` ({place}) counts only this machine's steps. With several machines, an end, "
        f'a checkpoint or a rate that depends on it comes too late. Give split() counter="{name}", and the end of the '
        "job as steps=. If it starts again in each epoch, leave it as it is, and test loader.batch_index instead."
    )


def _describe_late_counter(name: str, place: str) -> str:
    """Return the warning that a counter of a loop that sees all steps lacks those from before its machine's join."""
    return (
        f"On a machine that joins late, the loop's counter `{name}` ({place}) lacks the earlier epochs. If it counts "
        f'optimizer steps, give split() counter="{name}", and otherwise keep="{name}".'
    )


def _describe_batch_count(name: str, place: str) -> str:
    """Return the warning that the variable ``name``, used at ``place``, counts only this machine's batches."""
    return (
        f"`{name}` ({place}) counts only this machine's batches of an epoch, which is wrong for an end, a checkpoint "
        f"or a rate. {_SEE_ALL_STEPS} Or use loader.batch_index."
    )
