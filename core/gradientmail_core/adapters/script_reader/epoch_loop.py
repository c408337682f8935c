"""Reads a running Accelerate loop with its variables, to find its caches, moving averages, sums and switches."""

import ast
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from types import FrameType

from gradientmail_core.adapters.script_reader.expression import compute
from gradientmail_core.adapters.script_reader.loop_average import LoopAverage, find_averages
from gradientmail_core.adapters.script_reader.loop_facts import LoopFacts, find_training
from gradientmail_core.adapters.script_reader.loop_syntax import find_reads, find_writes, list_counters, walk
from gradientmail_core.adapters.script_reader.script_loop import find_caches, find_loop_frame
from gradientmail_core.adapters.script_reader.source import parse_code


@dataclass(frozen=True, slots=True)
class EpochLoop:
    """The parts of an Accelerate script's loop over epochs that need care when machines share its steps.

    A *switch* is a test such as ``epoch == 3`` whose branch sets something. A machine that joins later would miss it.

    Attributes:
        caches: Expressions such as ``latents[step]``, which look something up by the batch's index.
        averages: The moving averages that the loop updates in each step.
        epoch_switches: The text of each switch on the epoch, and the value for which it holds.
        step_switches: The same for the switches on a step counter.
        sums: The variables that grow inside ``accumulate()``, and are read after an epoch.
        misplaced: Descriptions of the averages and switches inside ``accumulate()``, which doesn't see all steps.
    """

    caches: Sequence[str] = ()
    averages: Sequence[LoopAverage] = ()
    epoch_switches: Sequence[tuple[str, int]] = ()
    step_switches: Sequence[tuple[str, int]] = ()
    sums: Sequence[str] = ()
    misplaced: Sequence[str] = ()


def read_epochs(frame: FrameType | None, batches: int) -> EpochLoop:
    """Read the source of the script's loop over epochs that is just beginning, and return what needs care in it.

    The result is empty if the loop isn't found. The source may lack the lines that the launcher has added.

    Args:
        frame: The frame that runs the loop, or that of a generator which the loop reads.
        batches: The number of batches in an epoch.
    """
    frame = find_loop_frame(frame)
    if frame is None:
        return EpochLoop()
    tree = parse_code(frame.f_code) or ast.Module([], [])
    for_loops = (node for node in ast.walk(tree) if isinstance(node, ast.For))
    epochs = next((node for node in for_loops if node.lineno <= frame.f_lineno < node.body[0].lineno), None)
    if epochs is None:
        return EpochLoop()

    values = {**frame.f_globals, **frame.f_locals}
    epoch_variable = ast.unparse(getattr(epochs.target, "elts", [epochs.target])[-1])
    epoch_switches = list(_find_switches(epochs, {epoch_variable}, values))
    batch_loop = find_training(epochs)
    if not isinstance(batch_loop, ast.For):  # a function trains
        return EpochLoop(epoch_switches=epoch_switches)

    scope = next(node for node in ast.walk(tree) if epochs in ast.iter_child_nodes(node))
    facts = LoopFacts(scope, epochs, batch_loop)
    block = ast.Module(facts.block, [])
    counters = {*list_counters(walk(facts.body))}
    misplaced = [text for text, _ in _find_switches(block, counters, values)]
    misplaced += ["the update of a moving average" for _ in find_averages(block, values)]
    moved_sums = find_writes(line for line in facts.uneven_sums if line in facts.movable)  # the launcher moves these
    after_batches = epochs.body[epochs.body.index(batch_loop) + 1 :]
    return EpochLoop(
        caches=find_caches(batch_loop, values, batches),
        averages=list(find_averages(batch_loop, values)),
        epoch_switches=epoch_switches,
        step_switches=list(_find_switches(epochs, counters, values)),
        sums=sorted((facts.own_sums - moved_sums) & find_reads(after_batches)),
        misplaced=misplaced,
    )


def _find_switches(loop: ast.AST, names: Container[str], values: Mapping[str, object]) -> Iterator[tuple[str, int]]:
    """Find tests such as ``epoch == 3`` or ``step in (10, 20)`` in ``loop`` whose branch sets some state.

    Args:
        names: The variables whose tests count.
        values: The script's variables by name, to compute the right side of a test.

    Yields:
        The test's text with its line number, and a number for which it holds; once for each such number.
    """
    for branch in ast.walk(loop):
        if isinstance(branch, ast.If) and any(map(_sets_state, ast.walk(ast.Module(branch.body, [])))):
            for test in ast.walk(branch.test):
                match test:
                    case ast.Compare(ast.Name(id=name), [ast.Eq() | ast.In()], [right]) if name in names:
                        with suppress(Exception):  # it may exist only with some flag
                            value = compute(right, values.__getitem__)
                            numbers = value if isinstance(test.ops[0], ast.In) else [value]
                            text = f"`{ast.unparse(test)}` (line {test.lineno})"
                            yield from ((text, int(number)) for number in numbers)


def _sets_state(node: ast.AST) -> bool:
    """Return whether a syntax node changes state that may outlast a step.

    That is an assignment of a constant, an assignment to an attribute or item, a ``+=`` or the like, or
    ``requires_grad_(False)``.
    """
    match node:
        case ast.Assign(value=ast.Constant()) | ast.Assign(targets=[ast.Attribute() | ast.Subscript()]):
            return True
        case ast.Call(func=ast.Attribute(attr="requires_grad_"), args=[ast.Constant(value=False)]):
            return True
    return isinstance(node, ast.AugAssign)
