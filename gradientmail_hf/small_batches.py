"""Lets a ``Trainer`` whose card was too small train and evaluate with smaller batches, and get the same gradients."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final

from torch import Tensor
from transformers import Trainer

from gradientmail_core.plugin import StepShape
from gradientmail_core.plugin.torch import (
    BatchCutter,
    PieceWeights,
    TorchAccess,
    TorchTrial,
    count_halvings,
    describe_loader,
    do_nothing,
    find_indexed,
    is_a,
    read_terms,
    replacing,
    report_shortage,
    scale_loss,
    shrink_batch,
)
from gradientmail_hf.internals import COMPLETIONS, Method, find_module

_PAIRING_LOSSES: Final = (
    "CachedMultipleNegativesRankingLoss",
    "CachedMultipleNegativesSymmetricRankingLoss",
    "CachedGISTEmbedLoss",
    "CoSENTLoss",
)
"""Losses of sentence-transformers that compare samples, in a way that autograd's graph doesn't show."""


class SmallBatches:
    """Cuts a trainer's batches as the launcher asks, and weights their losses as in the whole batch.

    A trainer that generates, such as GRPO, cuts its completions itself. It gets another batch size from ``step_fit``.

    Args:
        trainer: The trainer that is about to train.
        loader: Its training loader.
        shape: This machine's step.

    Attributes:
        cutter: For the source of the batches; None for a trainer that generates.
    """

    def __init__(self, trainer: Trainer, loader: object, shape: StepShape) -> None:
        self._trainer = trainer
        self._generated_batch = shape.batch if shape.rounds and find_indexed(loader) is not None else 0
        batch = describe_loader(loader, 0, 1, 1).batch
        self._cutter = BatchCutter(count_halvings("training"), batch, max(trainer.args.n_gpu, 1))
        self.cutter = None if hasattr(trainer, COMPLETIONS) else self._cutter
        self._weights = PieceWeights(self._cutter, find_module(trainer))
        self._loader = find_indexed(loader)
        self._batch = shape.batch

    @property
    def batch(self) -> int:
        """The most samples that a device has got at once; 0 if that can't be made less."""
        return self._generated_batch or self._cutter.largest

    @contextmanager
    def training(self, batches: Iterator[object]) -> Iterator[list[object]]:
        """Use this context around a step. It gives the step's ``batches`` as a list, and weights their losses."""
        if not self._cutter.halvings or self.cutter is None:
            yield list(batches)
            return
        trainer = self._trainer
        with replacing(trainer, training_step=partial(self._train_piece, self._weights, trainer.training_step)):
            yield list(self._weights.follow(batches))

    def make_trial(self, access: TorchAccess) -> TorchTrial | None:
        """Return the object that repeats the trainer's step; None for a stream, or a step that can't be repeated."""
        args = self._trainer.args
        loader = self._loader
        updates_in_backward = "lomo" in str(args.optim).lower()
        if (
            self.cutter is None
            or loader is None
            or loader.batch_sampler is None
            or args.n_gpu > 1
            or updates_in_backward
        ):
            return None
        return TorchTrial(access, loader, self._train_trial, self._weights, self._batch)

    def _train_trial(self, pieces: list[object], weights: PieceWeights, backward: Callable[[Tensor], None]) -> None:
        """Train the ``pieces`` of one batch with the trainer's own methods, as if that batch were a whole step."""
        trainer = self._trainer
        stock = type(trainer)  # the wrappers on the trainer itself count samples
        with (
            replacing(trainer, current_gradient_accumulation_steps=len(pieces), log=do_nothing),
            replacing(trainer.args, gradient_accumulation_steps=len(pieces)),
            replacing(trainer.accelerator, backward=lambda loss, **_: backward(loss)),
            replacing(trainer.optimizer, train=do_nothing),
        ):
            _, items = stock.get_batch_samples(trainer, iter(pieces), len(pieces), trainer.args.device)
            step: Method = partial(stock.training_step, trainer)
            if len(pieces) > 1:
                step = partial(self._train_piece, weights, step)
            for piece in weights.follow(iter(pieces)):
                step(trainer.model, piece, items)

    def _train_piece(self, weights: PieceWeights, training_step: Method, *args: Any, **kwargs: Any) -> object:
        """Run the trainer's ``training_step``, and weight the loss that it differentiates, and the one that it logs."""
        accelerator = self._trainer.accelerator
        original_backward = accelerator.backward
        step_items = args[2] if len(args) > 2 else kwargs.get("num_items_in_batch")
        factor: float | None = None

        def backward(loss: Tensor, **options: object) -> None:
            nonlocal factor
            if factor is None:
                factor = self._find_factor(weights, loss, step_items)
            original_backward(scale_loss(loss, factor), **options)

        with replacing(accelerator, backward=backward):
            loss = training_step(*args, **kwargs)
        if factor is None:
            weights.skip()
        return scale_loss(loss, factor) if factor is not None and isinstance(loss, Tensor) else loss

    def _find_factor(self, weights: PieceWeights, loss: Tensor, step_items: Tensor | int | None) -> float:
        """Return the factor that gives a piece's ``loss`` the weight that its samples have without cutting.

        Args:
            loss: What the trainer is about to differentiate.
            step_items: The trainer's count of labels in the whole step, which it offers to the loss.
        """
        trainer = self._trainer
        weights.check_samples(loss, _name_pairing_loss(trainer))
        batches = len(weights.cutter.sizes) or 1
        pieces = sum(map(len, weights.cutter.sizes)) or 1

        # Where the loss was averaged over the pieces, it would have been over the batches.
        terms = read_terms(loss)
        least_divisors = 1 if _divides_loss(trainer, step_items) else 2  # a mean's own count may equal `pieces`
        is_divided = all(len(term.divisors) >= least_divisors and term.divisors[0].equals(pieces) for term in terms)
        if is_divided:
            terms = [replace(term, divisors=term.divisors[1:]) for term in terms]
            return weights.find_share(terms).factor * pieces / batches

        # A mean over the whole step's labels is right as it is. Where the graph shows nothing, trust the trainer.
        if step_items is not None:
            items = float(step_items.max() if isinstance(step_items, Tensor) else step_items)
            divisors = [divisor for term in terms if not term.is_mean for divisor in term.divisors]
            is_hidden = trainer.args.n_gpu > 1 or any(term.is_opaque for term in terms)
            if is_hidden or any(divisor.equals(items) for divisor in divisors):
                weights.skip()
                return 1.0
        share = weights.find_share(terms)
        return share.factor if share.is_mean else 1.0


def _divides_loss(trainer: Trainer, step_items: object) -> bool:
    """Return whether the stock ``training_step`` divides the loss by the number of batches in the step."""
    is_scaled = getattr(trainer, "loss_is_scaled_for_ga", None)
    if is_scaled is None:
        is_scaled = (trainer.model_accepts_loss_kwargs and step_items is not None) or trainer.compute_loss_func
    return not is_scaled


def _name_pairing_loss(trainer: Trainer) -> str:
    """Return the name of the trainer's loss if it is known to compare a batch's samples, or else an empty text."""
    if getattr(trainer, "calculate_KL", False):
        return "KTO's estimate of the KL divergence"
    loss = getattr(trainer, "loss", None)
    losses = loss.values() if isinstance(loss, dict) else [loss]
    parts = [part for loss in losses for part in getattr(loss, "modules", tuple)()]
    return next((name for name in _PAIRING_LOSSES for part in parts if is_a(part, name)), "")


def shrink_evaluations(trainer: Trainer, original: Method) -> Method:
    """Wrap ``evaluate`` or ``predict``, so that it reports a lack of memory, and has smaller batches after one."""

    def evaluate(*args: object, **kwargs: object) -> object:
        # GRPO needs all completions of a prompt in one batch.
        group = getattr(trainer, "num_generations_eval", None) or getattr(trainer, "num_generations", None) or 1
        groups, rest = divmod(trainer.args.per_device_eval_batch_size, group)
        kept_groups = 0 if rest else shrink_batch(groups, count_halvings("evaluation"))
        # For `compute_metrics`, the trainer keeps the logits of all batches on the device, unless it is told otherwise.
        holds_outputs = trainer.args.eval_accumulation_steps is None
        with ExitStack() as undo:
            if holds_outputs and count_halvings("evaluation"):
                undo.enter_context(replacing(trainer.args, eval_accumulation_steps=1))
                holds_outputs = False
            if 0 < kept_groups < groups:
                undo.enter_context(replacing(trainer.args, per_device_eval_batch_size=kept_groups * group))
            try:
                return original(*args, **kwargs)
            except Exception as error:
                batch = 0 if kept_groups == 1 < group else kept_groups * group
                report_shortage(
                    error, "evaluation", batch, holds_outputs=holds_outputs and bool(trainer.compute_metrics)
                )
                raise

    return evaluate
