"""Analyzes the source of an Accelerate training loop, for the launcher's checks and edits, and for the running loop.

Each fact takes a fixed number of passes over the loop. The launcher loads this without the package around it.
"""

import ast
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final

from .loop_syntax import (
    find_reads,
    find_renewed,
    find_writes,
    list_assignments,
    list_counters,
    list_owners,
    list_uses,
    name_of,
    opens,
    trains,
    walk,
)

RATE: Final = re.compile(r"\blr\b")
"""Matches the names of learning rates, such as ``lr`` or ``group['lr']``."""
_WRAPPER: Final = re.compile(r"([\w.]+\.)?tqdm|iter")
_LOGGING: Final = re.compile(r"\b(print|log\w*|info|debug|warning|write|append|add_scalars?|set_(postfix|descr)\w*)\b")
_TIME: Final = re.compile(r"\b(time|monotonic|perf_counter|now)\(\)")


@dataclass(frozen=True, slots=True)
class Data:
    """Where a training loop's batches come from, as far as its source shows.

    Attributes:
        loaders: The names of the loaders, which exist before the loop over epochs.
        start: The source text of ``enumerate``'s start, which is ``"0"`` by default. Empty without ``enumerate``.
        is_wrapped: Whether the batches pass a progress bar, ``iter()``, or an ``enumerate`` other than a plain one in
            the loop's header.
        is_chosen: Whether the script chooses between several sources or skips batches, as for resuming.
        unknown: A part of the source that is none of these; None if all was understood.
    """

    loaders: frozenset[str] = frozenset()
    start: str = ""
    is_wrapped: bool = False
    is_chosen: bool = False
    unknown: ast.expr | None = None


class LoopFacts:
    """Facts about the syntax tree of one Accelerate training loop, such as its counters, its loaders and its sums.

    The launcher uses them to decide whether and how to edit the loop, so that machines can share its steps. Most facts
    are about the *block*: the lines that train one batch, and so run only for this machine's batches. The loop's other
    lines also run for the steps of other machines. Each fact is computed at its first use.

    Attributes:
        scope: The node that contains the loop over epochs, or the function ``epoch`` itself.
        epoch: The loop over epochs, or a function that trains one epoch.
        training: The line of ``epoch`` that trains: the loop over batches, or the call of a function with such a loop.
        body: The lines of the loop over batches, or only that call.
        nodes: All syntax nodes in the body of ``epoch``.
        writes: For each name, the number of places in ``epoch`` that set it.
    """

    def __init__(self, scope: ast.AST, epoch: ast.For | ast.FunctionDef, training: ast.stmt) -> None:
        self.scope = scope
        self.epoch = epoch
        self.training = training
        self.body = training.body if isinstance(training, ast.For) else [training]
        self._targets = [training.target] if isinstance(training, ast.For) else []
        self.nodes = [*walk(epoch.body)]
        uses = list_uses([epoch] if isinstance(epoch, ast.For) else epoch.body)
        self.writes = Counter(name for name, use in uses if use is ast.Store)
        self._values_by_name = defaultdict[str, list[ast.expr]](list)
        for name, value in list_assignments(epoch.body):
            self._values_by_name[name].append(value)

    # -- the parts -----------------------------------------------------------------------------------------

    @cached_property
    def data(self) -> Data:
        """Where the batches of the loop come from. Empty if a called function does the training."""
        return self._trace_data(self.training.iter, {}) if isinstance(self.training, ast.For) else Data()

    @cached_property
    def index(self) -> str:
        """The name of the variable that gets the batch's index from ``enumerate``; empty if there is none."""
        match self._targets:
            case [ast.Tuple([ast.Name(name), _])] if self.data.start and name != "_":
                return name
        return ""

    @cached_property
    def accumulates(self) -> bool:
        """Whether the loop over batches uses ``accelerator.accumulate``."""
        return any(isinstance(node, ast.Attribute) and node.attr == "accumulate" for node in walk(self.body))

    @cached_property
    def step_block(self) -> ast.With | None:
        """The loop's ``with accelerator.accumulate():`` block, if the loop has the form of diffusers' scripts.

        That block must do all the training, and one counter after it must count the steps. The other lines then run
        once for another machine's step. For any other loop this is None, and they run for each batch of such a step.
        """
        blocks = [line for line in self.body if isinstance(line, ast.With) and opens(line, "accumulate")]
        # The epochs must be a range without a stride, with exactly one such block, which has no "as".
        match self.epoch, blocks:
            case ast.For(iter=ast.Call(ast.Name("range"), [_] | [_, _])), [ast.With([ast.withitem(_, None)]) as block]:
                inside = {*walk([block])}
            case _:
                return None

        others = [*self._targets, *(line for line in self.body if line is not block)]
        deleted = {name for name, use in list_uses(others) if use is ast.Del}
        trains_outside = any(trains(node) for node in self.nodes if node not in inside)
        if self.data.is_wrapped or trains_outside or deleted - find_writes(others):
            return None

        synced = _list_synced_lines(self.body[self.body.index(block) :])
        counters = [*list_counters(line for line in synced if isinstance(line, ast.AugAssign))]
        return block if len(counters) == 1 and self.writes[counters[0]] == 1 else None

    @cached_property
    def block(self) -> list[ast.stmt]:
        """The lines of the loop over batches that train a batch, and so run only for this machine's batches.

        That is one statement if a known block encloses them. Otherwise they are the loop's first lines, up to the last
        one that trains, or that can't run twice for a batch.
        """
        for line in self.body:
            is_gradientmail_block = isinstance(line, ast.For) and (opens(line, "accumulate") or opens(line, "train"))
            if is_gradientmail_block or line is self.step_block:
                return [line]

        training_numbers = [number for number, line in enumerate(self.body, 1) if any(map(trains, walk([line])))]
        end = max(training_numbers, default=len(self.body))
        results = find_writes([*self._targets, *self.body[:end]]) - {self.index}
        inputs = find_reads(self.body[:end])
        ignored = {"self", "torch", *(name.removesuffix(".backward") for name in inputs if name.endswith(".backward"))}
        inputs -= ignored

        # Extend the block to each later line that uses up its results.
        for number, line in enumerate(self.body[end:], end + 1):
            if not self.tests_step(line) and _consumes_batch(line, inputs, results):
                results |= find_writes(self.body[end:number]) - {self.index}
                inputs |= find_reads(self.body[end:number]) - ignored
                end = number
        return self.body[:end]

    @cached_property
    def inside(self) -> set[ast.AST]:
        """All syntax nodes of :attr:`block`, the lines that train a batch."""
        return {*walk(self.block)}

    @cached_property
    def rest(self) -> list[ast.stmt]:
        """The lines of the loop over batches that follow :attr:`block`, the lines that train a batch."""
        return self.body[self.body.index(self.block[-1]) + 1 :]

    @cached_property
    def counters(self) -> dict[str, bool]:
        """The variables that count through the whole training: True for one that counts batches, False for steps.

        A counter is raised by one after the lines that train a batch, and is set nowhere else in an epoch. It counts
        steps if that happens under ``if accelerator.sync_gradients``.
        """
        candidates = dict.fromkeys(list_counters([] if self.step_block else self.rest), True)
        candidates |= dict.fromkeys(list_counters(_list_synced_lines(self.rest)), False)
        return {name: counts_batches for name, counts_batches in candidates.items() if self.writes[name] == 1}

    @cached_property
    def ends(self) -> dict[ast.AST, str]:
        """Each ``break`` under a test such as ``counter >= max_steps``, with the source text of that fixed limit."""
        limits_by_break: dict[ast.AST, str] = {}
        for node in self.nodes:
            match node:
                case ast.If(ast.Compare(left, [ast.GtE() | ast.Eq()], [limit]), [*_, ast.Break() as jump]):
                    if node not in self.inside and name_of(left) in self.counters and not self.writes[name_of(limit)]:
                        limits_by_break[jump] = ast.unparse(limit)
        return limits_by_break

    @cached_property
    def limits(self) -> set[str]:
        """The source texts of the counter values, such as ``args.max_train_steps``, that end the loop over batches."""
        return {self.ends[node] for node in walk(self.body, ast.For, ast.While) if node in self.ends}

    @cached_property
    def epoch_steps(self) -> dict[ast.Call, str]:
        """The calls such as ``scheduler.step()`` that each epoch makes exactly once, with the scheduler's name."""
        names_by_call = {}
        call_counts = Counter(name_of(node) for node in self.nodes if trains(node))
        for line in self.epoch.body if isinstance(self.epoch, ast.For) else ():
            match line.body if isinstance(line, ast.If) and not line.orelse else [line]:
                case [ast.Expr(ast.Call(ast.Attribute(ast.Name() | ast.Attribute() as owner, "step"), [], []) as call)]:
                    name = ast.unparse(owner)
                    is_certain = not isinstance(line, ast.If) or ast.unparse(line.test) in (name, f"{name} is not None")
                    if is_certain and call_counts[name_of(call)] == 1 and not self.writes[name]:
                        names_by_call[call] = name
        return names_by_call

    @cached_property
    def arguments(self) -> str:
        """The name of the object with the script's arguments, such as ``args``, recognized by its ``output_dir``.

        Empty unless there is exactly one such object that is used before the loop.
        """
        attributes = [node for node in ast.walk(self.scope) if isinstance(node, ast.Attribute)]
        owners = [node.value for node in attributes if node.attr in ("output_dir", "push_to_hub")]
        if not owners:  # a library saves the model
            owners = [node.value for node in attributes if node.attr == "max_train_steps"]
        used_earlier = {name_of(node.value) for node in attributes if node.lineno <= self.epoch.lineno}
        names = {name_of(owner) for owner in owners if name_of(owner) == ast.unparse(owner)} & used_earlier
        return names.pop() if len(names) == 1 else ""

    def tests_step(self, node: ast.AST) -> bool:
        """Return whether ``node`` is an ``if`` or ``while`` on the batch's index, a counter, or a value from them."""
        return isinstance(node, ast.If | ast.While) and not self._step_variables.isdisjoint(find_reads([node.test]))

    @cached_property
    def _step_variables(self) -> set[str]:
        """The variables that tell the step: the batch's index, the counters, and values computed from them."""
        names = {self.index, *list_counters(walk(self.body))}
        for name, value in list_assignments(self.body):
            if isinstance(value, ast.BinOp | ast.Compare | ast.BoolOp) and names & find_reads([value]):
                names.add(name)
        return names

    def _trace_data(self, data: ast.expr, known: dict[str, Data]) -> Data:
        """Follow the expression that a loop iterates over back to its loaders, through variables and wrappers.

        Args:
            known: The results for the variables that were followed already. New results are added.
        """
        match data:
            case ast.Name() | ast.Attribute() if not self.writes[name_of(data)]:
                return Data(frozenset([ast.unparse(data)]))
            case ast.Name() | ast.Attribute() if len(self._values_by_name[name_of(data)]) == self.writes[name_of(data)]:
                name = name_of(data)  # only plain assignments set it, so all its values are known
                if name not in known:
                    known[name] = Data(unknown=data)  # for a value that refers to itself
                    values = self._values_by_name[name]
                    parts = [self._trace_data(value, known) for value in values]
                    is_certain = len(parts) == 1 and values[0] in self._unconditional_values
                    known[name] = parts[0] if is_certain else _combine_alternatives(parts)
                return known[name]
            case ast.BoolOp(ast.Or(), values):
                return _combine_alternatives([self._trace_data(value, known) for value in values])
            case ast.Call(function, [whole, *_]) if name_of(function).endswith("skip_first_batches"):
                return _combine_alternatives([self._trace_data(whole, known)])
            case ast.Constant(None):
                return _combine_alternatives([])
            case ast.Call(function, [inner, *_]) if _WRAPPER.fullmatch(name_of(function)):
                return replace(self._trace_data(inner, known), is_wrapped=True)
            case ast.Call(ast.Name("enumerate"), [inner, *more], keywords):
                inner_data = self._trace_data(inner, known)
                starts = [*more, *(keyword.value for keyword in keywords)]
                is_plain = not starts and data is getattr(self.training, "iter", None)
                if not inner_data.start:
                    start = ast.unparse(starts[0]) if starts else "0"
                    return replace(inner_data, start=start, is_wrapped=inner_data.is_wrapped or not is_plain)
        return Data(unknown=data)

    @cached_property
    def _unconditional_values(self) -> set[ast.expr]:
        """The expressions that each epoch assigns to a name directly in its body, and so under no condition."""
        return {line.value for line in self.epoch.body if isinstance(line, ast.Assign) and name_of(line.targets[0])}

    # -- the values that outlast a batch -------------------------------------------------------------------

    @cached_property
    def built_up(self) -> list[tuple[ast.stmt, str]]:
        """Each line that computes a value from that of an earlier batch, as ``total += loss`` does, with its name.

        The counters aren't among them.
        """
        renewed = find_renewed([*self._targets, *self.body[: len(self.body) - len(self.rest)]])
        numbers = {name for name, value in self._initial_values if _is_number(value)}
        lines_and_names = []
        for line in (node for node in self.nodes if isinstance(node, ast.stmt)):
            for name in _list_built_up(line, numbers):
                is_of_batch = not renewed.isdisjoint(list_owners(name)) and not RATE.search(name)
                if name not in self.counters and name not in renewed and not is_of_batch:
                    lines_and_names.append((line, name))
        return lines_and_names

    @cached_property
    def inputs(self) -> set[str]:
        """The names that the lines which train a batch need for more than sums and logs, directly or indirectly."""
        # An assignment passes its inputs on to its variable. They are needed only if that variable is.
        sources = defaultdict[str, list[str]](list)
        pending: list[str] = []
        sums = {line for line, _ in self.built_up}
        for line in (node for node in self.inside if isinstance(node, ast.stmt)):
            reads = find_reads(ast.iter_child_nodes(line), ast.stmt)
            if isinstance(line, ast.Assign | ast.AugAssign | ast.AnnAssign) and line is not self.training:
                for name in find_writes([line]):
                    sources[name.partition("[")[0]] += reads
                    if line not in sums and ("." in name or RATE.search(name)):  # an attribute or a learning rate
                        pending += reads
            elif not _only_logs(line):
                pending += reads

        needed: set[str] = set()
        while pending:
            name = pending.pop()
            needed.add(name)
            pending += sources.pop(name, ())
        return needed

    @cached_property
    def own_sums(self) -> set[str]:
        """The names of the values that accumulate in the lines that train a batch, and so cover only this machine's."""
        return {name for line, name in self.built_up if line in self.inside}

    @cached_property
    def uneven_sums(self) -> list[ast.stmt]:
        """The lines that add up a part of a mean for only this machine's batches, while another part covers all.

        An example is ``total += loss`` among the lines that train a batch, with ``count += 1`` after them. If any
        division mixes two such sums, the result has all of the block's sums that are part of a division.
        """
        outside_block = {*walk(self.body)} - self.inside
        common_sums = {name for line, name in self.built_up if line in outside_block}
        around = self.epoch if isinstance(self.epoch, ast.FunctionDef) else self.scope
        nodes = walk(ast.iter_child_nodes(around))
        divisions = [node for node in nodes if isinstance(getattr(node, "op", None), ast.Div)]
        means = [{name for name, _ in list_uses([division])} for division in divisions]
        if not any(names & self.own_sums and names & (common_sums - self.own_sums) for names in means):
            return []
        parts_of_means = set[str]().union(*means)
        return [line for line, name in self.built_up if line in self.inside and name in parts_of_means]

    @cached_property
    def movable(self) -> set[ast.stmt]:
        """The lines among those that train a batch which could be moved behind them. Empty with a :attr:`step_block`.

        Such a line runs for each batch, and no later line of the block changes what it reads.
        """
        if self.step_block:
            return set()
        lines: set[ast.stmt] = set()
        changed_later: set[str] = set()
        for line in reversed([*_list_unconditional_lines(self.block)]):
            if changed_later.isdisjoint(find_reads([line])):
                lines.add(line)
            changed_later |= {name for name, use in list_uses([line]) if use is not ast.Load}
        return lines

    @cached_property
    def results(self) -> list[str]:
        """The variables, such as ``loss``, that get their value from training a batch, and that other lines read.

        Sums, and variables that the epoch sets before its loop over batches, aren't among them.
        """
        lines = self.epoch.body
        earlier = find_writes(lines[: lines.index(self.training)]) | {self.index}
        if isinstance(self.epoch, ast.FunctionDef):
            earlier |= {argument.arg for argument in self.epoch.args.args}
        read = find_reads([*self.rest, *self.uneven_sums]) | find_reads(lines, ast.For)
        written = find_writes(self._targets) | {name for name, _ in list_assignments(self.block)}
        return sorted(filter(str.isidentifier, (written & read) - earlier - self.own_sums))

    @cached_property
    def scores(self) -> set[str]:
        """The variables with which the loop compares an epoch with earlier ones, such as the best loss so far.

        A score is compared outside the lines that train a batch, changes in an epoch, and keeps its value into the
        next one. Counters, times and inputs of the training are no scores.
        """
        compared: set[str] = set()
        changed = {name.partition("[")[0] for name, _ in list_assignments(self.epoch.body)}
        excluded = find_writes(self.block)
        if isinstance(self.training, ast.For):  # what training needs is no score
            excluded |= self.inputs | find_reads(self.body[: self.body.index(self.block[0])])
        for node in self.nodes:
            if node in self.inside:
                continue
            match node:
                case ast.Compare(ops=[ast.Lt() | ast.LtE() | ast.Gt() | ast.GtE()]) | ast.Call(ast.Name("min" | "max")):
                    compared |= find_reads([node])
                case ast.AugAssign(target):
                    excluded.add(name_of(target))

        # history.append(loss) is a change too, and best = f(best, loss) is a comparison.
        reads = find_reads(line for line in self.epoch.body if line is not self.training)
        changed |= {name.removesuffix(".append").partition("[")[0] for name in reads if name.endswith(".append")}
        compared |= {name for line, name in self.built_up if isinstance(getattr(line, "value", None), ast.Call)}

        times = {name for name, value in self._initial_values if _TIME.search(name_of(value))}
        renewed = find_renewed([self.epoch] if isinstance(self.epoch, ast.For) else self.epoch.body)
        candidates = (compared & changed) - excluded - times - {*self.counters, *list_counters(self.nodes)}
        return {name for name in candidates if renewed.isdisjoint([name, *list_owners(name)])}

    @cached_property
    def best_scores(self) -> set[str]:
        """The :attr:`scores` that hold a best value so far, unlike a history or the last epoch's loss.

        They change only by a comparison: under a test of a score, or as in ``best = min(best, loss)``.
        """
        set_in_branches = {value for _, value in list_assignments(self._score_branches)}
        best: set[str] = set()
        others: set[str] = set()
        for name, value in list_assignments(self.epoch.body):
            variable = name.partition("[")[0]
            is_choice = isinstance(value, ast.IfExp) or name_of(value) in ("min()", "max()")
            if value in set_in_branches or (is_choice and name in find_reads([value])):
                best.add(variable)
            else:
                others.add(variable)
        return (self.scores & best) - others

    @cached_property
    def _score_branches(self) -> list[ast.stmt]:
        """The lines in both branches of each ``if`` that tests one of the :attr:`scores`, or a value from them."""
        branches: list[ast.stmt] = []
        verdicts = self.scores | {
            name for name, values in self._values_by_name.items() if self.scores & find_reads(values)
        }
        for node in self.nodes:
            if isinstance(node, ast.If) and verdicts & find_reads([node.test]):
                branches += [*node.body, *node.orelse]
        return branches

    @cached_property
    def values_set_with_scores(self) -> list[tuple[str, ast.expr]]:
        """The values that the loop sets under a test of a score, such as the best epoch, each as name and expression.

        Only attributes of ``self``, and variables that are read after the loop, count. With :attr:`best_scores` the
        list is empty: a late machine repeats that validation, and so sets these values itself.
        """
        branches = [] if self.best_scores else self._score_branches
        later = [node for node in ast.iter_child_nodes(self.scope) if getattr(node, "lineno", 0) > self.epoch.lineno]
        read_later = set(filter(str.isidentifier, find_reads(later) - find_renewed(later)))
        return [
            (name, value)
            for name, value in list_assignments(branches)
            if (name in read_later or re.fullmatch(r"self\.\w+", name)) and self.writes[name] == 1
        ]

    @cached_property
    def _initial_values(self) -> list[tuple[str, ast.expr]]:
        """The name and the expression of each assignment in ``scope`` that comes before the line that trains."""
        assignments = list_assignments(ast.iter_child_nodes(self.scope))
        return [(name, value) for name, value in assignments if value.lineno < self.training.lineno]


def find_training(epochs: ast.For) -> ast.stmt | None:
    """Return the line of a loop over epochs that trains; None if there is none.

    That is its first loop that uses ``backward`` or ``accumulate``, or else its only call of a function with ``train``
    in its name.
    """
    calls: list[ast.stmt] = []
    for line in epochs.body:
        match line:
            case ast.For() if any(name.endswith((".backward", ".accumulate")) for name in find_reads([line])):
                return line
            case ast.Expr(value) | ast.Assign(_, value) if re.fullmatch(r"(self\.)?\w*train\w*\(\)", name_of(value)):
                calls.append(line)
    return calls[0] if len(calls) == 1 else None


def _combine_alternatives(parts: list[Data]) -> Data:
    """Combine the sources of batches between which a script chooses into one, with the loaders of all."""
    loaders = frozenset(name for part in parts for name in part.loaders)
    unknown = next((part.unknown for part in parts if part.unknown), None)
    return Data(loaders, is_wrapped=any(part.is_wrapped for part in parts), is_chosen=True, unknown=unknown)


def _list_synced_lines(lines: Iterable[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the lines that are directly under an ``if accelerator.sync_gradients:`` among ``lines``."""
    for line in lines:
        if isinstance(line, ast.If) and name_of(line.test).endswith(".sync_gradients"):
            yield from line.body


def _list_unconditional_lines(lines: Iterable[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield ``lines``, with each ``with`` block replaced by its own lines. Branches and loops aren't entered."""
    for line in lines:
        yield from _list_unconditional_lines(line.body) if isinstance(line, ast.With) else [line]


def _consumes_batch(line: ast.stmt, inputs: set[str], results: set[str]) -> bool:
    """Return whether a line after the training of a batch can't run twice for that batch.

    That is so if it has a ``del``, or uses the training's results to change its results or inputs, as for a memory
    bank.

    Args:
        inputs: The names that the training lines read.
        results: The names that they set.
    """
    for node in walk([line], ast.expr):
        match node:
            case ast.Delete():
                return True
            case ast.Expr(ast.Call(ast.Attribute(owner))):
                reaches_block = name_of(owner) in inputs
            case ast.Assign() | ast.AugAssign():
                changed = {name.partition("[")[0] for name in find_writes([node])}
                reaches_block = bool(changed & inputs or changed & results)
            case _:
                continue
        if reaches_block and results & find_reads([node]):
            return True
    return False


def _list_built_up(line: ast.stmt, numbers: set[str]) -> Iterator[str]:
    """Yield the names that a line computes from their own old value, as in ``x += 1``, ``x.add_(1)``, ``x = x + 1``.

    A call such as ``x = x.to(device)`` only converts, so it counts only for the names in ``numbers``, which are known
    to hold a number.
    """
    match line:
        case ast.AugAssign(target):
            yield name_of(target)
        case ast.Expr(ast.Call(ast.Attribute(ast.Name(name), "add_" | "sub_" | "mul_" | "div_" | "lerp_"))):
            yield name
        case ast.Assign():
            for name, value in list_assignments([line]):
                if (name in numbers or _is_arithmetic(value)) and name in find_reads([value]):
                    yield name


def _is_arithmetic(value: ast.expr) -> bool:
    """Return whether an expression is ``min``, ``max`` or a binary operation, or directly contains such an operation.

    A method call on a binary operation, such as ``(a + b).item()``, counts too.
    """
    match value:
        case ast.BinOp() | ast.Call(ast.Name("min" | "max") | ast.Attribute(ast.BinOp())):
            return True
    return any(isinstance(child, ast.BinOp) for child in ast.iter_child_nodes(value))


def _is_number(value: ast.expr) -> bool:
    """Return whether an expression is a number literal, a call of ``float``, or ``inf`` of a module, maybe negated."""
    value = value.operand if isinstance(value, ast.UnaryOp) else value
    if isinstance(value, ast.Constant):
        return type(value.value) in (int, float)
    return name_of(value) == "float()" or name_of(value).endswith(".inf")


def _only_logs(line: ast.stmt) -> bool:
    """Return whether a line seems to only log, as ``print`` or ``append`` does, or is an ``if`` of such lines."""
    if isinstance(line, ast.If):
        return all(map(_only_logs, [*line.body, *line.orelse]))
    return isinstance(line, ast.Expr) and bool(_LOGGING.search(name_of(line.value)))
