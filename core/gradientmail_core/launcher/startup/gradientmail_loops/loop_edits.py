"""Makes the edits of ``docs/accelerate.md`` in a script's syntax tree."""

import ast
import re
from collections.abc import Iterator
from typing import Final

from .loop_checks import OtherShape, check_loop, is_range
from .reader import loop_facts
from .reader import loop_syntax as syntax

NAME: Final = "shared_loop"
_IMPORT: Final = "from gradientmail_hf.accelerate import"


def edit_loops(tree: ast.Module) -> list[str]:
    """Edit all loops that train with Accelerate, and return a diff. Each statement keeps its line number.

    Raises :class:`OtherShape` if one of them can't be edited.
    """
    edits = _Edits()
    for loop, accelerator in _find_loops(tree):
        check_loop(loop)
        if isinstance(loop.epoch, ast.For):
            edits.replace(loop.epoch, _write_epochs(loop, loop.epoch, accelerator))
        if isinstance(loop.training, ast.For):
            edits.edit_batches(loop, loop.training)
    edits.visit(tree)
    return edits.diff


def _find_loops(tree: ast.Module) -> Iterator[tuple[loop_facts.LoopFacts, str]]:
    """Yield each loop that trains, or may call a function that does, and the name of its accelerator."""
    parents = {child: one for one in ast.walk(tree) for child in ast.iter_child_nodes(one)}
    places = dict(_find_backward_passes(parents))
    is_taken = any(isinstance(one, ast.Name) and one.id == NAME for one in parents)
    if all(isinstance(parents[one], ast.FunctionDef) for one in places):
        yield from _find_callers(parents)
    seen = set()
    for batches, accelerator in places.items():
        epoch = parents[batches]
        if not isinstance(batches, ast.For) or not isinstance(epoch, ast.For | ast.FunctionDef):
            raise OtherShape(batches, "the backward pass isn't in a loop over batches, directly in one over epochs")
        if isinstance(epoch, ast.FunctionDef) and f"{accelerator}.prepare" in syntax.find_reads(epoch.body):
            raise OtherShape(batches, "there is no loop over epochs around this one")
        if getattr(epoch, "orelse", None) or batches.orelse or epoch in seen or is_taken:
            raise OtherShape(epoch, f"the loop has an `else` or trains twice, or the name {NAME} is taken")
        seen.add(epoch)
        yield loop_facts.LoopFacts(parents[epoch] if isinstance(epoch, ast.For) else epoch, epoch, batches), accelerator


def _find_backward_passes(parents: dict[ast.AST, ast.AST]) -> Iterator[tuple[ast.stmt, str]]:
    """Yield the loop or function around each ``accelerator.backward(loss)``, and the name of the accelerator."""
    blocks = [one for one in parents if isinstance(one, ast.With) and syntax.opens(one, "accumulate")]
    places: dict[ast.stmt, str] = {one: ast.unparse(one.items[0]).partition(".accumulate")[0] for one in blocks}
    for line in () if blocks else (one for one in parents if isinstance(one, ast.Expr)):
        if call := re.match(r"([\w.]*[Aa]ccel\w*)\.backward\(", syntax.name_of(line.value)):
            places[line] = call[1]
    for place, accelerator in places.items():
        outer: ast.AST = place
        while outer in parents and not isinstance(outer, ast.For | ast.While | ast.FunctionDef):
            outer = parents[outer]
        if f"{accelerator}.backward" not in syntax.find_reads([place]):
            raise OtherShape(place, f"this block doesn't call {accelerator}.backward()")
        yield outer if isinstance(outer, ast.stmt) else place, accelerator


def _find_callers(parents: dict[ast.AST, ast.AST]) -> Iterator[tuple[loop_facts.LoopFacts, str]]:
    """The function may be in another file. Whether it trains is checked when the loop begins."""
    called = (syntax.name_of(one.func) for one in parents if isinstance(one, ast.Call))
    accelerators = {name.removesuffix(".prepare") for name in called if re.search(r"[Aa]ccel\w*\.prepare$", name)}
    for epochs in parents if len(accelerators) == 1 else ():
        if isinstance(epochs, ast.For) and is_range(epochs) and not epochs.orelse:
            call = loop_facts.find_training(epochs)
            if isinstance(call, ast.Expr | ast.Assign):
                yield loop_facts.LoopFacts(parents[epochs], epochs, call), min(accelerators)


def _write_epochs(loop: loop_facts.LoopFacts, epochs: ast.For, accelerator: str) -> str:
    epoch = ast.unparse(epochs.target)
    numbers = ast.unparse(epochs.iter)
    match loop.training:
        case ast.Expr(ast.Call(function)) | ast.Assign(_, ast.Call(function)):
            parts = ", ".join([numbers, f"lambda: ({ast.unparse(function)}, {accelerator})", *_list_options(loop)])
            imports = f"{_IMPORT} BatchLoop\nfrom {__package__}.open_loop import open_loop"
            return f"{imports}\nfor {epoch} in open_loop(BatchLoop, {parts}):"
    parts = ", ".join([accelerator, *loop.data.loaders, numbers, *_list_options(loop)])
    counter = min(loop.counters, default="_")
    if loop.step_block:
        return f"{_IMPORT} SharedLoop\nfor {counter}, {epoch} in ({NAME} := SharedLoop({parts})):"
    return f"{_IMPORT} BatchLoop\nfor {counter}, {epoch} in ({NAME} := BatchLoop({parts})).epochs():"


def _list_options(loop: loop_facts.LoopFacts) -> Iterator[str]:
    for counter, counts_batches in loop.counters.items():
        yield f"step={counter}"
        if not loop.step_block:
            yield f"counts_batches={counts_batches}"
    yield from (f"steps={one}" for one in loop.limits)
    if isinstance(loop.training, ast.For) and not loop.accumulates:
        yield "accumulates=False"
    if loop.arguments:
        yield f"args={loop.arguments}"
    if loop.epoch_steps:
        yield f"by_epoch=[{', '.join(loop.epoch_steps.values())}]"
    if loop.best_scores:
        yield f"best={sorted(loop.best_scores)}"
    if others := (loop.scores | {name for name, _ in loop.with_scores}) - loop.best_scores:
        yield f"keep={sorted(others)}"


class _Edits(ast.NodeTransformer):
    """Collects the edits and their ``diff``. The tree changes only when it is visited."""

    def __init__(self) -> None:
        self.diff: list[str] = []
        self._new: dict[ast.AST, list[ast.stmt]] = {}

    def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
        if node in self._new:
            return [self.generic_visit(one) for one in self._new.pop(node)]
        return node if isinstance(node, ast.expr) else self.generic_visit(node)

    def replace(self, old: ast.For | ast.With, text: str) -> None:
        """Give a statement another first line."""
        self.diff += [f"@@ line {old.lineno} @@", "-" + ast.unparse(old).partition("\n")[0]]
        self.diff += [f"+{line}" for line in text.splitlines()]
        self._new[old] = _parse_at(text, old.iter if isinstance(old, ast.For) else old.items[0].context_expr, old.body)

    def edit_batches(self, loop: loop_facts.LoopFacts, batches: ast.For) -> None:
        targets = f"{min(loop.counters, default='_')}, {loop.index or '_'}"
        start = loop.data.start
        batch = batches.target.elts[1] if start and isinstance(batches.target, ast.Tuple) else batches.target
        if block := loop.step_block:
            loader = batches.iter.args[0] if start and isinstance(batches.iter, ast.Call) else batches.iter
            self.replace(batches, f"for {targets}, {ast.unparse(batch)} in {NAME}.enumerate({ast.unparse(loader)}):")
            models = ast.unparse(block.items[0]).partition(".accumulate")[2]
            self.replace(block, f"for _ in {NAME}.accumulate{models}:")
            return
        lines = []
        if isinstance(loop.epoch, ast.FunctionDef):
            lines.append(f"from {__package__}.open_loop import find_open_loop")
            lines.append(f"{NAME} = find_open_loop({min(loop.data.loaders)}, accumulates={loop.accumulates})")
        data = f"{ast.unparse(batches.iter)}, start={start}" if start else ast.unparse(batches.iter)
        self.replace(batches, "\n".join([*lines, f"for {targets} in {NAME}.batches({data}):"]))
        vars(self._new[batches][-1])["body"] = self._enclose_block(loop, batch)
        if loop.results:
            self._keep_results(loop.results, batches)

    def _enclose_block(self, loop: loop_facts.LoopFacts, batch: ast.expr) -> list[ast.stmt]:
        block = loop.block
        first = f"for {ast.unparse(batch)} in {NAME}.train():"
        last = f"if {NAME}.is_extra: continue"
        self.diff += [
            f"@@ around lines {block[0].lineno} to {block[-1].end_lineno} @@",
            f"+{first}  # these lines run only for this machine's batches",
            f"+{last}  # a repeated batch, as after a crash, must not count twice",
        ]
        body = [*_parse_at(first, batch, [*block]), *_parse_at(last, block[-1])]
        for line in loop.uneven_sums:
            self.diff.append(f"+{ast.unparse(line)}  # moved from line {line.lineno}, so that it counts all batches")
            self._new[line] = _parse_at("pass", line)
            body += _parse_at(ast.unparse(line), line)
        return body + loop.rest

    def _keep_results(self, names: list[str], batches: ast.For) -> None:
        """An epoch may begin with another machine's batch. The last own results are then gone, or an evaluation's."""
        restore = "\n".join(f"if {one!r} in {NAME}.kept: {one} = {NAME}.kept[{one!r}]" for one in names)
        keep = f"{NAME}.keep(locals(), {names})"
        new = self._new[batches]
        new[-1:] = [*_parse_at(restore, batches.iter), new[-1], *_parse_at(keep, batches.body[-1])]
        self.diff += [
            f"@@ after line {batches.end_lineno} @@",
            f"+{keep}  # set again in the next epoch, which may begin with another machine's batch",
        ]


def _parse_at(text: str, place: ast.AST, body: list[ast.stmt] | None = None) -> list[ast.stmt]:
    """Return the statements of ``text``, with the line of ``place``. With a ``body``, the last ends in a colon."""
    new = ast.parse(f"{text} pass" if body else text)
    for one in ast.walk(new):
        ast.copy_location(one, place)
    if body:
        vars(new.body[-1])["body"] = body
    return new.body
