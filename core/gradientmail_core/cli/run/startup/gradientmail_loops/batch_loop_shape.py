"""Recognizes the Accelerate loops that count batches or nothing, and finds the lines that train."""

import ast
import re
from collections.abc import Container, Iterator
from dataclasses import dataclass
from typing import Final

from .syntax import (
    NAME,
    OtherShape,
    check_calls,
    count_writes,
    find_arguments,
    find_end,
    find_epoch_steps,
    list_names,
    parse_at,
    trains,
    walk,
    write_epoch_steps,
)

_WRAPPER: Final = re.compile(r"([\w.]+\.)?tqdm$|iter$")
_WHERE: Final = "the lines that train a batch"


@dataclass(frozen=True, slots=True)
class BatchLoopShape:
    """A loop over ``epochs``, and in it one over ``batches`` whose first lines train with ``accelerator``."""

    scope: ast.AST
    epochs: ast.For
    batches: ast.For
    accelerator: str

    @property
    def accumulates(self) -> bool:
        return ".accumulate(" in ast.unparse(self.batches)

    def check(self, epoch_steps: Container[ast.Call] = ()) -> dict[str, bool]:
        """Return the counter, if there is one, and whether it counts batches. Raises :class:`OtherShape`."""
        check_calls(self.epochs, block := self._find_block(), _WHERE, epoch_steps)
        self._check_state(block, counters := self._find_counters(block))
        return counters

    def write_lines(self, module: str) -> dict[ast.For | ast.With, str]:
        """Return the new first line of both loops, with the class from ``module``. Raises :class:`OtherShape`."""
        if not is_range(epochs := self.epochs):
            raise OtherShape(epochs, "the epochs aren't a range")
        counter = next(iter(counters := self.check(epoch_steps := find_epoch_steps(epochs))), "_")
        arguments = [self.accelerator, self.trace(self.batches.iter)[0], ast.unparse(epochs.iter)]
        arguments += [f"step={counter}", f"counts_batches={counters[counter]}"] if counters else []
        arguments += find_end(epochs, self.batches, self._find_block(), counter, self.batches.body)
        arguments += ["accumulates=False"] * (not self.accumulates) + find_arguments(epochs, self.scope)
        arguments += write_epoch_steps(epoch_steps)
        return {
            epochs: f"from {module} import BatchLoop\n"
            f"for {counter}, {ast.unparse(epochs.target)} in ({NAME} := BatchLoop({', '.join(arguments)})).epochs():",
            self.batches: self.write_batches(counter),
        }

    def write_batches(self, counter: str) -> str:
        """Return the new start of the loop over batches.

        An epoch may begin with another machine's batch. The last own results are then gone, or an evaluation's.
        """
        start = self.trace(self.batches.iter)[1]
        data = ast.unparse(self.batches.iter) + f", start={start}" * bool(start)
        kept = "".join(f"if {one!r} in {NAME}.kept: {one} = {NAME}.kept[{one!r}]\n" for one in self._list_results())
        return f"{kept}for {counter}, {self.split_target()[0] or '_'} in {NAME}.batches({data}):"

    def enclose_block(self) -> list[str]:
        """Let the lines that train run only for this machine's batches, and return a diff."""
        block, body = self._find_block(), self.batches.body
        first, last = f"for {self.split_target()[1]} in {NAME}.train():", f"if {NAME}.is_extra:"
        keep = f"{NAME}.keep(locals(), {self._list_results()})"
        self.batches.orelse = parse_at(keep, block[-1], [])
        jump = ast.copy_location(ast.Continue(), block[-1])
        body[: len(block)] = parse_at(first, self.batches.iter, block) + parse_at(last, block[-1], [jump])
        return [
            f"@@ around lines {block[0].lineno} to {block[-1].end_lineno} @@",
            f"+{first}  # these lines run only for this machine's batches",
            f"+{last} continue  # a repeated batch, as after a crash, must not count twice",
            f"@@ after line {self.batches.end_lineno} @@",
            f"+{keep}  # the next epoch may begin with another machine's batch",
        ]

    def _list_results(self) -> list[str]:
        """Return the variables that only training sets before the other lines read them."""
        inside, lines = {*walk([self.batches.target, *self._find_block()])}, self.epochs.body
        earlier = list_names(walk(lines[: lines.index(self.batches)])) | {self.split_target()[0]}
        earlier |= {one.arg for one in self.scope.args.args} if isinstance(self.scope, ast.FunctionDef) else set()
        read = list_names({*walk(self.batches.body), *walk(lines, ast.For)} - inside, ast.Load)
        return sorted(filter(str.isidentifier, (self._list_renewed(self._find_block()) & read) - earlier))

    def _list_renewed(self, block: list[ast.stmt]) -> set[str]:
        """Return the names that get a value for each batch which doesn't build on their last one."""
        fresh = [one for one in walk(block) if isinstance(one, ast.Assign) and not find_accumulated(one)]
        return list_names(walk([self.batches.target, *fresh]))

    def trace(self, data: ast.expr, seen: tuple[str, ...] = ()) -> tuple[str, str]:
        """Return the loader inside progress bars and ``enumerate``, and the first index if there is one."""
        match data:
            case ast.Name() | ast.Attribute() if (name := ast.unparse(data)) not in seen:
                if not (writes := count_writes(name, self.epochs)):
                    return name, ""
                for line in self.epochs.body if writes == 1 else ():
                    if isinstance(line, ast.Assign) and ast.unparse(line.targets[0]) == name:
                        return self.trace(line.value, (*seen, name))
            case ast.Call(func=function, args=[inner, *_]) if _WRAPPER.match(ast.unparse(function)):
                return self.trace(inner, seen)
            case ast.Call(ast.Name(id="enumerate"), [inner, *more], keywords) if not self.trace(inner, seen)[1]:
                start = next(iter([*more, *(one.value for one in keywords)]), ast.Constant(0))
                return self.trace(inner, seen)[0], ast.unparse(start)
        raise OtherShape(data, f"`{ast.unparse(data)}` isn't a loader from before the loop")

    def split_target(self) -> tuple[str, str]:
        """Return the names of the index, if there is one, and of the batch."""
        if not self.trace(self.batches.iter)[1]:
            return "", ast.unparse(self.batches.target)
        match self.batches.target:
            case ast.Tuple(elts=[ast.Name(id=index), batch]):
                return index * (index != "_"), ast.unparse(batch)
        raise OtherShape(self.batches, "enumerate() isn't unpacked into an index and a batch")

    def _find_block(self) -> list[ast.stmt]:
        """Return the lines up to the last one that trains, or that can't run twice for the same batch."""
        body = self.batches.body
        end = max((number for number, line in enumerate(body, 1) if any(map(trains, walk([line])))), default=len(body))
        for number, line in enumerate(body[end:], end + 1):
            if not self._is_periodic(line) and self._consumes_batch(line, body[:end]):
                end = number
        return body[:end]

    def _consumes_batch(self, line: ast.stmt, block: list[ast.stmt]) -> bool:
        """Return whether a line overwrites the block's results, or feeds them back to it, as to a memory bank."""
        results = list_names(walk([self.batches.target, *block])) - {self.split_target()[0]}
        inputs = list_names(walk(block), ast.Load) - {self.accelerator, "self", "torch"}
        for one in walk([line]):
            changed = set[str]()
            match one:
                case ast.Expr(ast.Call(ast.Attribute(owner))):
                    changed = {ast.unparse(owner)} & inputs
                case ast.Delete():
                    return True
                case ast.Assign() | ast.AugAssign():
                    changed = {name.partition("[")[0] for name in list_names(walk([one]))}
            if changed & (inputs | results) and results & list_names(walk([one]), ast.Load):
                return True
        return False

    def _is_periodic(self, node: ast.AST) -> bool:
        """Return whether this branches on the index, on a counter, or on something computed from them."""
        if not isinstance(node, ast.If | ast.While):
            return False
        clocks = {self.split_target()[0], *_list_counters([*walk([self.batches])])}
        for one in walk([self.batches]):
            is_arithmetic = isinstance(one, ast.Assign) and isinstance(one.value, ast.BinOp | ast.Compare | ast.BoolOp)
            if is_arithmetic and clocks & list_names(walk([one]), ast.Load):
                clocks |= list_names(walk([one]))
        return bool(clocks & list_names(walk([node.test]), ast.Load))

    def _find_counters(self, block: list[ast.stmt]) -> dict[str, bool]:
        """Return the counter of the whole training, if there is one, and whether it counts batches instead of steps."""
        rest, test = self.batches.body[len(block) :], f"{self.accelerator}.sync_gradients"
        synced = [
            line for one in rest if isinstance(one, ast.If) and ast.unparse(one.test) == test for line in one.body
        ]
        found = dict.fromkeys(_list_counters([*rest]), True) | dict.fromkeys(_list_counters([*synced]), False)
        if len(found := {name: one for name, one in found.items() if count_writes(name, self.epochs) == 1}) > 1:
            raise OtherShape(self.batches, f"the loop has several counters: {', '.join(found)}")
        return found

    def _check_state(self, block: list[ast.stmt], counters: dict[str, bool]) -> None:
        """Refuse state that would depend on which batches a machine has trained, or on when it has joined."""
        for one in walk(block):
            if isinstance(one, ast.stmt) and self._is_periodic(one):
                raise OtherShape(one, f"this tests the step inside {_WHERE}, as for accumulating without accumulate()")
        tests = [one.test for one in walk([self.epochs]) if isinstance(one, ast.If)]
        decisive, tested = list_names(walk(block), ast.Load), list_names(walk(tests), ast.Load)
        renewed = self._list_renewed(block)
        for one in walk([self.epochs]):
            if not (name := find_accumulated(one)) or name in counters or name.partition("[")[0] in renewed:
                continue
            is_clock = name in tested and count_writes(name, self.epochs) == 1 and one in {*walk([self.batches])}
            if isinstance(one, ast.stmt) and (name in decisive or is_clock or re.search(r"\blr\b", name)):
                raise OtherShape(one, f"`{name}` would differ between the machines")


def is_range(epochs: ast.For) -> bool:
    """Return whether the loop counts through a ``range``, with or without a progress bar."""
    return isinstance(epochs.target, ast.Name) and bool(re.match(r"(tqdm\()?t?range\(", ast.unparse(epochs.iter)))


def find_accumulated(node: ast.AST) -> str:
    """Return the name whose new value a statement computes from its old one; otherwise an empty text."""
    match node:
        case ast.AugAssign(target):
            return ast.unparse(target)
        case ast.Assign([target], ast.BinOp() | ast.Call(ast.Name(id="min" | "max")) as value):
            return ast.unparse(target) * (ast.unparse(target) in list_names(walk([value]), ast.Load))
    return ""


def _list_counters(lines: list[ast.AST]) -> Iterator[str]:
    for line in lines:
        if (name := find_accumulated(line)) and ast.unparse(line) in (f"{name} += 1", f"{name} = {name} + 1"):
            yield name
