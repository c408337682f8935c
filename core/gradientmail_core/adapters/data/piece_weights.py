"""Weights the losses of a batch's pieces, so that their gradients add up to that of the whole batch.

A loss is mostly a mean over samples or tokens. A piece's share is then its count, divided by that of the whole batch.
Autograd shows the count only for the piece that was just computed. So that number is used to recognize what the loss
counts, such as the labels that aren't masked, and the same is then counted in the other pieces.

Special cases (Data):

* A host with halved batches cuts each batch into pieces. Hooks for a batch run for each piece, and Lightning's
  ``batch_idx`` counts pieces. An evaluation's batches are halved separately, which can change its mean loss slightly.
* A trial step shows whether the pieces give the whole batch's gradient. Without one, as for a stream, the host leaves
  if its loss isn't a plain mean, or has BatchNorm or a table of similarities. GRPO's ``loss_type="bnpo"`` and mixup in
  ``collate_fn`` are computed within each piece. GRPO needs as much memory for generating as before.
* Batches aren't halved on your own computer, in hand-written and Accelerate loops, in mlx-lm, with Lightning's manual
  optimization or several loaders, in a dataset that makes its own batches, or in GRPO with a stream or reused
  completions.
"""

import itertools
import math
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from gradientmail_core.adapters.data.batch_cutter import BatchCutter
from gradientmail_core.adapters.torch.loss_graph import Term, compares_samples, read_terms
from gradientmail_core.errors import RunMismatch

_MASKED_LABEL: Final = -100
_REMEDY: Final = "Use a card with more memory, or give the script a smaller batch on all machines."


class Tally(NamedTuple):
    """A way to count in a batch: the entries of the tensor at ``path``, from ``first`` on, that aren't ``ignored``."""

    path: str
    first: int
    ignored: int
    has_class_weights: bool = False


@dataclass(frozen=True, slots=True)
class _Batch:
    """The ``pieces`` of one batch, their ``sizes`` in samples, and what each tally ``counts`` in them."""

    pieces: Sequence[object]
    sizes: Sequence[int]
    counts: dict[Tally, list[float]] = field(default_factory=dict)


class Share(NamedTuple):
    """The ``factor`` for a piece's loss, and whether that loss ``is_mean`` over the piece for certain."""

    factor: float
    is_mean: bool


class PieceWeights:
    """Finds the share that each piece has in the loss of its batch, and refuses pieces that can't replace the batch.

    A plugin reads each step's batches through :meth:`follow`, and calls :meth:`find_share` once for each of them.

    Args:
        cutter: Has cut the batches.
        model: The model that is trained.

    Attributes:
        needs_graph: Whether a piece has got a weight that a loss with an unclear graph wouldn't have got.
    """

    def __init__(self, cutter: BatchCutter, model: nn.Module) -> None:
        self.cutter = cutter
        self._model = model
        self.needs_graph = False
        self._allows_unclear = False
        self._chosen: set[Tally | None] = set()
        self._has_checked_samples = False
        self._waiting: deque[tuple[_Batch, int]] = deque()
        """The pieces that were read and not yet trained, each with its number in its batch."""
        self._refuted: set[Tally] = set()
        self._ratios: dict[tuple[Tally | None, int], float] = {}
        """The first divisor of each term, relative to the count of a tally, or with None to the samples."""

    def copy_for_trial(self, sizes: list[int]) -> "PieceWeights":
        """Return the weights for one batch with pieces of these ``sizes``. They refuse nothing, and teach these."""
        weights = PieceWeights(BatchCutter(), self._model)
        weights.cutter.sizes = [sizes]
        weights._refuted = self._refuted
        weights.trust(needs_graph=False)
        return weights

    @property
    def has_erred(self) -> bool:
        """Whether a piece was weighted by a count that has only matched by chance, as a later piece has shown."""
        return not self._chosen.isdisjoint(self._refuted)

    def trust(self, *, needs_graph: bool) -> None:
        """Note that pieces have given the whole batch's gradient. ``needs_graph`` is that of their weights."""
        self._has_checked_samples = True
        self._allows_unclear = not needs_graph

    def follow(self, pieces: Iterator[object]) -> Iterator[object]:
        """Yield the ``pieces`` of the current step. Those of one batch are loaded together."""
        self._waiting.clear()
        for sizes in self.cutter.sizes:
            batch = _Batch(list(itertools.islice(pieces, len(sizes))), sizes)
            self._waiting += [(batch, number) for number in range(len(sizes))]
            yield from batch.pieces
        yield from pieces  # of a source that doesn't cut

    def skip(self) -> None:
        """Pass over the next piece, whose loss needs no weight."""
        if self._waiting:
            self._waiting.popleft()
            self.needs_graph = True

    def find_share(self, terms: Sequence[Term]) -> Share:
        """Return the share of the next piece in its batch's loss, given the ``terms`` of its own loss."""
        if not self._waiting:
            return Share(1.0, is_mean=False)
        batch, number = self._waiting.popleft()
        samples = batch.sizes[number]
        if len(batch.sizes) == 1 or (terms and all(term.is_summing_loss and not term.divisors for term in terms)):
            self.needs_graph = True
            return Share(1.0, is_mean=False)
        if terms and all(_is_sum_of(term, samples) and not term.divisors for term in terms):
            self._refuse_unclear()  # it may have been divided before the sum
            return Share(1.0, is_mean=False)

        if number == 0:
            batch.counts.update(self._count(batch.pieces, terms))
        # A mean over a row of each sample leaves nothing out, even if its count happens to be that of a mask.
        selective = [term for term in terms if len(term.averaged) < 2 or term.averaged[0] != samples]
        divisors = [divisor for term in selective for divisor in term.divisors]
        for way, counted in batch.counts.items():
            if not any(divisor.equals(counted[number]) for divisor in divisors):
                self._refuted.add(way)
        # A piece without padding fits several tallies. The loss most likely has the one that masks the most.
        tallies = [way for way in batch.counts if way not in self._refuted]
        tally = min(tallies, key=lambda way: sum(batch.counts[way]), default=None)
        self._chosen.add(tally)
        counts = batch.sizes if tally is None else batch.counts[tally]

        is_mean = any(_is_mean(term, counts[number], samples) for term in terms)
        has_other_sum = any(_is_sum_of(term, samples) and not _is_mean(term, counts[number], samples) for term in terms)
        if not is_mean or has_other_sum or not self._keeps_ratios(terms, tally, counts[number]):
            self._refuse_unclear()
        factor = counts[number] / (sum(counts) or 1)
        self.needs_graph |= not math.isclose(factor, samples / sum(batch.sizes))
        return Share(factor, is_mean)

    def check_samples(self, loss: Tensor, known_cause: str = "") -> None:
        """Raise :class:`RunMismatch` if no trial has cleared the loss, and the first piece's samples affect each other.

        Args:
            loss: The loss of the next piece.
            known_cause: The name of a loss that is known to compare samples, if the trainer has one.
        """
        if self._has_checked_samples or not self._waiting or len(self._waiting[0][0].sizes) == 1:
            return
        self._has_checked_samples = True
        batch, number = self._waiting[0]
        cause = known_cause
        norms = [module for module in self._model.modules() if isinstance(module, _BatchNorm)]
        if any(norm.training or norm.running_mean is None for norm in norms):
            cause = "BatchNorm"
        elif not cause and compares_samples(loss, batch.sizes[number]):
            cause = "a loss that compares them"
        elif not cause and _has_term_of_batch(read_terms(loss), batch.sizes[number]):
            cause = "one of the terms of its loss, as far as can be told"
        if cause:
            raise RunMismatch(
                f"This machine's memory holds only parts of a batch, whose samples affect each other through {cause}.",
                _REMEDY,
            )

    def _count(self, pieces: Sequence[object], terms: Sequence[Term]) -> dict[Tally, list[float]]:
        """Return the count in each piece, for each tally that the loss may still have."""
        tensors = [dict(_find_tensors(piece)) for piece in pieces]
        ignored_labels = {_MASKED_LABEL, *(term.ignored for term in terms if term.ignored is not None)}
        weights = next((term.class_weights for term in terms if term.class_weights is not None), None)
        counts = {}
        for path in tensors[0]:
            parts = [found[path] for found in tensors if path in found]
            if len(parts) < len(pieces):
                continue
            tallies = []
            for first in (0, 1) if parts[0].ndim > 1 else (0,):  # a language model doesn't predict its first token
                if parts[0].ndim > 1:
                    tallies.append(Tally(path, first, 0))
                if not parts[0].is_floating_point():
                    tallies += [Tally(path, first, label, weights is not None) for label in sorted(ignored_labels)]
            for tally in tallies:
                if tally in self._refuted:
                    continue
                is_label = tally.ignored in ignored_labels
                if is_label or all(map(_is_mask, parts)):
                    counts[tally] = [_count_entries(part, tally, weights) for part in parts]
                else:
                    self._refuted.add(tally)
        return counts

    def _keeps_ratios(self, terms: Sequence[Term], tally: Tally | None, count: float) -> bool:
        """Return whether each term's divisor has grown with ``count`` so far. Otherwise it counts something else."""
        for place, term in enumerate(terms):
            if term.divisors and count:
                ratio = math.prod(divisor.value for divisor in term.divisors) / count
                tolerance = 2 * max(divisor.tolerance for divisor in term.divisors)
                if not math.isclose(self._ratios.setdefault((tally, place), ratio), ratio, rel_tol=tolerance):
                    return False
        return True

    def _refuse_unclear(self) -> None:
        """Raise :class:`RunMismatch` for a loss whose graph doesn't show its weight, unless a trial allows it."""
        if not self._allows_unclear:
            raise RunMismatch(
                "This machine's memory holds only parts of a batch. Its loss is compiled, or isn't a plain mean over "
                "samples or labels, so they would count differently than in the whole batch.",
                _REMEDY,
            )


def scale_loss(loss: Tensor, factor: float) -> Tensor:
    """Return ``loss`` times ``factor``. A piece that counts nothing gives 0, although its mean is NaN."""
    return loss * factor if factor else loss.nan_to_num() * 0


def _is_mean(term: Term, count: float, samples: int) -> bool:
    """Return whether a term is a mean over the piece: by its function, or as a sum that was divided by a count."""
    numbers = (count, samples, math.prod(term.summed) if term.summed else samples)
    return term.is_mean or any(divisor.equals(number) for divisor in term.divisors for number in numbers)


def _is_sum_of(term: Term, samples: int) -> bool:
    """Return whether a term adds up values of the piece's samples, as far as its shape shows."""
    return term.is_summing_loss or term.summed[:1] == (samples,)


def _has_term_of_batch(terms: Sequence[Term], samples: int) -> bool:
    """Return whether one of several terms may be about the whole batch, as a balancing loss is."""
    return len(terms) > 1 and (samples == 1 or not all(term.is_mean or _is_sum_of(term, samples) for term in terms))


def _is_mask(tensor: Tensor) -> bool:
    """Return whether all entries are 0 or 1."""
    return bool(((tensor == 0) | (tensor == 1)).all())


def _count_entries(tensor: Tensor, tally: Tally, class_weights: Tensor | None) -> float:
    """Return what ``tally`` counts in one piece's tensor; NaN if it needs class weights that the entries don't have."""
    entries = tensor[:, tally.first :] if tally.first else tensor
    if not entries.is_floating_point():
        entries = entries.long()  # bytes can't be compared with a negative label
    is_counted = entries != tally.ignored
    if not tally.has_class_weights or class_weights is None:
        return float(is_counted.sum())
    labels = entries[is_counted].cpu()
    has_weights = bool(((labels >= 0) & (labels < len(class_weights))).all())
    return float(class_weights.detach().cpu()[labels].sum()) if has_weights else math.nan


def _find_tensors(value: object, path: str = "") -> Iterator[tuple[str, Tensor]]:
    """Yield each dense tensor in a nested batch that has a dimension, with the keys that lead to it."""
    if isinstance(value, Tensor):
        if value.ndim and value.layout == torch.strided and not value.is_nested:
            yield path, value
    elif isinstance(value, Mapping | list | tuple):
        for key, part in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _find_tensors(part, f"{path}/{key}")
    elif hasattr(value, "__dataclass_fields__"):
        yield from _find_tensors(getattr(value, "__dict__", None), path)
