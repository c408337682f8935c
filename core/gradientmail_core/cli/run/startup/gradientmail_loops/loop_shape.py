"""Recognizes the one shape of Accelerate loops that is edited, and makes the edits of ``docs/accelerate.md``."""

import ast
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

NAME: Final = "shared_loop"
_SCOPES: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)
_RESUMING: Final = re.compile("resume|initial_step")
_AVERAGING: Final = re.compile(r"(\b|_)ema(\b|_)\w*\.(step|update)$|update_(ema|parameters)$|ema_update$")


class OtherShape(Exception):
    """Says why a loop isn't edited."""

    def __init__(self, place: ast.stmt | ast.expr, reason: str) -> None:
        super().__init__(f"line {place.lineno}: {reason}")


@dataclass(frozen=True, slots=True)
class LoopShape:
    """A loop over ``epochs``, in it one over ``batches``, and in that the ``block`` that trains."""

    scope: ast.AST
    epochs: ast.For
    batches: ast.For
    block: ast.With

    def write_lines(self, module: str) -> dict[ast.For | ast.With, str]:
        """Return the new first line of each part, with the class from ``module``. Raises :class:`OtherShape`."""
        accelerator, _, models = ast.unparse(self.block.items[0]).partition(".accumulate")
        if len(self.block.items) > 1 or self.block.items[0].optional_vars:
            raise OtherShape(self.block, "this `with` has more than accumulate()")
        match self.epochs:
            case ast.For(target=ast.Name(), iter=ast.Call(func=ast.Name(id="range"), args=[_] | [_, _])):
                pass
            case _:
                raise OtherShape(self.epochs, "the epochs aren't a range")
        match self.batches:
            case ast.For(ast.Tuple(elts=[index, batch]), ast.Call(ast.Name(id="enumerate"), [data], [])):
                targets = f"{ast.unparse(index)}, {ast.unparse(batch)}"
            case _:
                targets, data = f"_, {ast.unparse(self.batches.target)}", self.batches.iter
        if len(loaders := {*self._trace_loader(data)}) != 1:
            raise OtherShape(data, "the batches come from several loaders")
        self._check_calls(accelerator)
        counter = self._find_counter(accelerator)
        arguments = [accelerator, *loaders, ast.unparse(self.epochs.iter), f"step={counter}", *self._find_end(counter)]
        arguments += _find_arguments(self.epochs, self.scope)
        return {
            self.epochs: f"from {module} import SharedLoop\n"
            f"for {counter}, {ast.unparse(self.epochs.target)} in ({NAME} := SharedLoop({', '.join(arguments)})):",
            self.batches: f"for {counter}, {targets} in {NAME}.enumerate({ast.unparse(data)}):",
            self.block: f"for _ in {NAME}.accumulate{models}:",
        }

    def _trace_loader(self, data: ast.expr, seen: tuple[str, ...] = ()) -> Iterator[str]:
        """Yield the loaders from before the epochs that ``data`` may stand for."""
        match data:
            case ast.Name() | ast.Attribute() if (name := ast.unparse(data)) not in seen:
                lines = [one for one in _walk([self.epochs]) if isinstance(one, ast.Assign)]
                values = [one.value for one in lines if ast.unparse(one.targets[0]) == name]
                if len(values) != self._count_writes(name):
                    raise OtherShape(data, f"the loop changes `{name}`")
                if not values:
                    yield name
                yield from (one for value in values for one in self._trace_loader(value, (*seen, name)))
            case ast.BoolOp(op=ast.Or(), values=values):
                yield from (one for value in values for one in self._trace_loader(value, seen))
            case ast.Call(func=function, args=[whole, *_]) if ast.unparse(function).endswith("skip_first_batches"):
                yield from self._trace_loader(whole, seen)
            case ast.Constant(value=None):
                pass
            case _:
                raise OtherShape(data, f"`{ast.unparse(data)}` isn't a loader from before the loop")

    def _check_calls(self, accelerator: str) -> None:
        """Only the block may train, because the rest also runs for the steps of other machines."""
        inside = {*_walk([self.block])}
        calls = {one: ast.unparse(one.func) for one in _walk([self.epochs]) if isinstance(one, ast.Call)}
        for call, name in calls.items():
            if _AVERAGING.search(name):
                if call in inside:
                    raise OtherShape(call, "a moving average is updated inside accumulate()")
            elif call not in inside and (name.endswith(".backward") or (name.endswith(".step") and not call.args)):
                raise OtherShape(call, f"{name}() is outside of accumulate()")
            elif name == "next" and call.args and isinstance(call.args[0], ast.Name) and call in inside:
                raise OtherShape(call, "next() may read data that isn't shared")
        if f"{accelerator}.backward" not in calls.values():
            raise OtherShape(self.block, f"this block doesn't call {accelerator}.backward()")
        outside = {*_walk([self.batches])} - inside
        for one in outside:
            if isinstance(one, ast.Delete) and _list_written([*ast.walk(one)], ast.Del) - _list_written(outside):
                raise OtherShape(one, "`del` would also run for the steps of other machines")

    def _find_counter(self, accelerator: str) -> str:
        after = self.batches.body[self.batches.body.index(self.block) :]
        tests = [one for one in after if isinstance(one, ast.If)]
        lines = [line for one in tests if ast.unparse(one.test) == f"{accelerator}.sync_gradients" for line in one.body]
        names = [found[1] for line in lines if (found := re.fullmatch(r"([\w.]+) \+= 1", ast.unparse(line)))]
        if len(names) != 1 or self._count_writes(names[0]) != 1:
            raise OtherShape(self.block, f"no single counter grows under `if {accelerator}.sync_gradients` after this")
        return names[0]

    def _find_end(self, counter: str) -> list[str]:
        """Return the argument for the last step, if the loop has one."""
        ends: dict[ast.AST, str] = {}
        for one in {*_walk([self.epochs])} - {*_walk([self.block])}:
            match one:
                case ast.If(ast.Compare(left, [ast.GtE() | ast.Eq()], [end]), [*_, ast.Break() as jump]):
                    if ast.unparse(left) == counter and not self._count_writes(ast.unparse(end)):
                        ends[jump] = ast.unparse(end)
        of_epochs, of_batches, of_block = (
            [*_walk(part.body, ast.For, ast.While)] for part in (self.epochs, self.batches, self.block)
        )
        limits = {ends[one] for one in of_batches if one in ends}
        jumps: list[ast.stmt] = [one for one in _walk([self.epochs]) if isinstance(one, ast.Return)]
        jumps += [one for one in (*of_epochs, *of_batches) if isinstance(one, ast.Break)]
        # A loop may skip the batches from before its checkpoint, and gets none of them.
        before = self.batches.body[: self.batches.body.index(self.block)]
        before = [one for one in before if not (isinstance(one, ast.If) and _RESUMING.search(ast.unparse(one.test)))]
        jumps += [one for one in (*of_block, *_walk(before, ast.For, ast.While)) if isinstance(one, ast.Continue)]
        for one in jumps:
            if limits != {ends.get(one)}:
                raise OtherShape(one, f"this `{ast.unparse(one)}` may be taken by one machine only")
        return [f"steps={one}" for one in limits]

    def _count_writes(self, name: str) -> int:
        return sum(name in _list_written([one]) for one in _walk([self.epochs]))


def edit_loops(tree: ast.Module, module: str) -> list[str]:
    """Edit all loops with ``accumulate()``, and return a diff. Each statement keeps its line number.

    Raises :class:`OtherShape` if one of them can't be edited.
    """
    parents = {child: one for one in ast.walk(tree) for child in ast.iter_child_nodes(one)}
    lines: dict[ast.For | ast.With, str] = {}
    for block in parents:
        if isinstance(block, ast.With) and re.match(r"[\w.]+\.accumulate\(", ast.unparse(block.items[0])):
            batches = parents[block]
            if not isinstance(batches, ast.For) or not isinstance(epochs := parents[batches], ast.For):
                raise OtherShape(block, "accumulate() isn't directly in a loop over batches, in one over epochs")
            if epochs.orelse or batches.orelse or NAME in _list_written(parents):
                raise OtherShape(epochs, f"the loop has an `else`, or the name {NAME} is taken")
            lines |= LoopShape(parents[epochs], epochs, batches, block).write_lines(module)
    diff = []
    for old, text in lines.items():
        diff += [f"@@ line {old.lineno} @@", "-" + ast.unparse(old).partition("\n")[0]]
        diff += [f"+{line}" for line in text.splitlines()]
    _Replacer(lines).visit(tree)
    return diff


class _Replacer(ast.NodeTransformer):
    def __init__(self, lines: dict[ast.For | ast.With, str]) -> None:
        self._lines = lines

    def visit(self, node: ast.AST) -> ast.AST | list[ast.stmt]:
        self.generic_visit(node)
        if not isinstance(node, ast.For | ast.With) or node not in self._lines:
            return node
        new = ast.parse(f"{self._lines[node]} pass")
        for one in ast.walk(new):
            ast.copy_location(one, node.iter if isinstance(node, ast.For) else node.items[0].context_expr)
        vars(new.body[-1])["body"] = node.body
        return new.body


def _find_arguments(epochs: ast.For, scope: ast.AST) -> list[str]:
    """Return the argument for the object that has the script's ``output_dir``, if it exists before the loop."""
    used = [one for one in ast.walk(scope) if isinstance(one, ast.Attribute)]
    owners = {ast.unparse(one.value) for one in used if one.attr in ("output_dir", "push_to_hub")}
    owners = owners or {ast.unparse(one.value) for one in used if one.attr == "max_train_steps"}  # a library saves
    owners &= {ast.unparse(one.value) for one in used if one.lineno <= epochs.lineno}
    return [f"args={owners.pop()}"] if len(owners) == 1 else []


def _walk(nodes: Iterable[ast.AST], *skipped: type) -> Iterator[ast.AST]:
    for node in nodes:
        if not isinstance(node, (*_SCOPES, *skipped)):
            yield node
            yield from _walk(ast.iter_child_nodes(node), *skipped)


def _list_written(nodes: Iterable[ast.AST], kind: type = ast.Store) -> set[str]:
    return {ast.unparse(one) for one in nodes if isinstance(getattr(one, "ctx", None), kind)}
