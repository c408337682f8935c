"""Refuses the loops that would come out wrong with our edits."""

import ast
import re
from typing import Final

from .reader import loop_facts
from .reader import loop_syntax as syntax

_RESUMING: Final = re.compile("resume|initial_step")
_COPYING: Final = re.compile(r"\b(state_dict|get_\w*state_dict|deepcopy|clone)\(")
_BLOCK: Final = "the lines that train a batch"


class OtherShape(Exception):
    """Says why a loop isn't edited."""

    def __init__(self, place: ast.stmt | ast.expr, reason: str) -> None:
        super().__init__(f"line {place.lineno}: {reason}")


def check_loop(loop: loop_facts.LoopFacts) -> None:
    """Raise :class:`OtherShape` if the result would depend on a machine's batches, or on when it has joined."""
    if isinstance(loop.epoch, ast.FunctionDef):
        _check_function(loop)
    elif not is_range(loop.epoch):
        raise OtherShape(loop.epoch, "the epochs aren't a range")
    if isinstance(loop.training, ast.For):
        _check_data(loop, loop.training)
    _check_calls(loop)
    _check_counters(loop)
    _check_values(loop)
    _check_jumps(loop)


def is_range(epochs: ast.For) -> bool:
    """Return whether the loop counts through a ``range``, with or without a progress bar."""
    return isinstance(epochs.target, ast.Name) and bool(re.match(r"(tqdm\()?t?range\(", ast.unparse(epochs.iter)))


def _check_function(loop: loop_facts.LoopFacts) -> None:
    """A loop over epochs looks after these when it begins, but can't look into a function."""
    for name in loop.counters:
        raise OtherShape(loop.training, f'`{name}` counts across the calls of this function. Pass counter="{name}"')
    for name in sorted(loop.scores):
        raise OtherShape(loop.training, f'a restart would forget `{name}`. Pass best="{name}"')
    for node in loop.nodes:
        match node:
            case ast.Call(called) if syntax.AVERAGING.search(syntax.name_of(called)):
                raise OtherShape(node, "a moving average is updated in a function that trains one epoch")
            case ast.Subscript(slice=ast.Name(loop.index), ctx=ast.Load()):
                raise OtherShape(node, f"`{ast.unparse(node)}` would belong to another batch")
            case ast.Compare(ast.Name(name), [ast.Eq()], [right]) if "epoch" in name and ast.unparse(right) != "0":
                raise OtherShape(node, f"a machine that joins later would miss `{ast.unparse(node)}`")


def _check_data(loop: loop_facts.LoopFacts, batches: ast.For) -> None:
    data = loop.data
    if data.unknown or (data.is_chosen and not loop.step_block):
        part = data.unknown or batches.iter
        raise OtherShape(part, f"`{ast.unparse(part)}` isn't a loader from before the loop")
    if len(data.loaders) != 1:
        raise OtherShape(batches, "the batches come from several loaders")
    match batches.target:
        case ast.Tuple([ast.Name(), _]):
            pass
        case _ if data.start:
            raise OtherShape(batches, "enumerate() isn't unpacked into an index and a batch")


def _check_calls(loop: loop_facts.LoopFacts) -> None:
    """Only the block may train, because the rest also runs for the steps of other machines."""
    for call in (one for one in loop.nodes if isinstance(one, ast.Call)):
        name = syntax.name_of(call.func)
        if call not in loop.inside:
            if syntax.trains(call) and call not in loop.epoch_steps:
                raise OtherShape(call, f"{name}() is outside of {_BLOCK}")
        elif syntax.AVERAGING.search(name):
            raise OtherShape(call, f"a moving average is updated inside {_BLOCK}. Update it after them")
        elif name == "next" and call.args and isinstance(call.args[0], ast.Name):
            raise OtherShape(call, "next() may read data that isn't shared")


def _check_counters(loop: loop_facts.LoopFacts) -> None:
    if len(loop.counters) > 1:
        raise OtherShape(loop.training, f"the loop has several counters: {', '.join(loop.counters)}")
    for node in syntax.walk([] if loop.step_block else loop.block):
        if isinstance(node, ast.If | ast.While) and loop.tests_step(node):
            if any(map(syntax.trains, syntax.walk([node]))):
                advice = "To accumulate N batches, pass accumulate=N, and test loader.ends_step"
            else:
                advice = "If it only logs, move it to the end of the loop"
            raise OtherShape(node, f"`{ast.unparse(node.test)}` tests the step inside {_BLOCK}. {advice}")


def _check_values(loop: loop_facts.LoopFacts) -> None:
    tested = syntax.find_reads(one.test for one in loop.nodes if isinstance(one, ast.If))
    of_batches = {*syntax.walk(loop.body)}
    reset = {name for name, value in syntax.list_assignments(loop.block) if name not in syntax.find_reads([value])}
    read = loop.inputs if loop.step_block else loop.inputs | syntax.find_reads(loop.block) - reset
    for line, name in loop.built_up:
        owners = {*syntax.list_owners(name)} - {"self"}
        is_input = name in read or not loop.inputs.isdisjoint(owners) or loop_facts.RATE.search(name)
        is_hidden_input = "." in name and not isinstance(loop.training, ast.For)  # the called function may read it
        is_clock = name in tested and loop.writes[name] == 1 and line in of_batches and name not in loop.scores
        if is_input or is_hidden_input or is_clock:
            raise OtherShape(
                line,
                f"`{name}` would differ between the machines, because it builds on its last value. Compute it from "
                "the step counter or the epoch instead, also with the lines below",
            )
    for line in loop.uneven_sums:
        if line not in loop.movable:
            raise OtherShape(
                line,
                f"`{ast.unparse(line)}` would run only for this machine's batches, and the other part of its mean for "
                "all. Move both to the end of the loop",
            )
    for name, value in loop.with_scores:
        if _COPYING.search(ast.unparse(value)):
            raise OtherShape(
                value, f"a restart would forget the model in `{name}`. Compare with a variable for the best score"
            )


def _check_jumps(loop: loop_facts.LoopFacts) -> None:
    whole = loop.body if isinstance(loop.training, ast.For) else loop.epoch.body
    if loop.step_block:  # it may skip the batches from before its checkpoint, and gets none of them
        whole = whole[: whole.index(loop.step_block) + 1]
        whole = [one for one in whole if not (isinstance(one, ast.If) and _RESUMING.search(ast.unparse(one.test)))]
    last = loop.epoch.body[-1] if isinstance(loop.epoch, ast.FunctionDef) else None
    jumps: list[ast.stmt] = [one for one in loop.nodes if isinstance(one, ast.Return) and one is not last]
    jumps += [
        one for one in syntax.walk([*loop.epoch.body, *loop.body], ast.For, ast.While) if isinstance(one, ast.Break)
    ]
    jumps += [one for one in syntax.walk(whole, ast.For, ast.While) if isinstance(one, ast.Continue)]
    for jump in jumps:
        if loop.limits != {loop.ends.get(jump)}:
            raise OtherShape(jump, f"this `{ast.unparse(jump)}` may be taken by one machine only")
