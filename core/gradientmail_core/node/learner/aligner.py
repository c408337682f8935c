"""Alignment: combines a commit with the steps that the model has trained since its snapshot.

:mod:`gradientmail_core.algorithms.alignment` computes what the parameters become. An :class:`Aligner` keeps what that
needs of one fragment, such as its last snapshot, and copies parameters from and to the model.

A *rebase* keeps the training of a snapshot that wasn't merged: it is moved onto the new commit, and sent again with the
next snapshot.
"""

import math
from dataclasses import dataclass, field, replace

import numpy as np

from gradientmail_core.algorithms.alignment import (
    Adaptive,
    AdaptiveState,
    Alignment,
    ArrivedCommit,
    Blend,
    Carry,
    Eager,
    KeptWork,
    Overwrite,
    align,
    guess_commit,
    shift,
    update_adaptive_state,
)
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.outer_optimizers import Nesterov, OuterOptimizer
from gradientmail_core.node.learner.pullback import Pullback, subtract_pullback
from gradientmail_core.tensors import compiled_loops
from gradientmail_core.tensors.batchnorm_buffers import limit_buffer, make_buffer_layout
from gradientmail_core.tensors.codec_buffers import buffer_spans
from gradientmail_core.tensors.codec_float import round_to_bf16
from gradientmail_core.tensors.kernels import for_blocks, is_finite, scratch, subtract
from gradientmail_core.tensors.model import FlatArray, Model
from gradientmail_core.tensors.model_formats import (
    AddableModel,
    ModelArray,
    RoundedSpan,
    add_to_model,
    choose_dtype,
    copy_as_fp32,
    edit_model,
    find_rounded_spans,
    round_like_model,
    widen,
)
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils import large_arrays

MAX_REBASES = 3  # older work has started from parameters that the run has long left
INITIAL_ADAPTIVE_STATE = AdaptiveState()


@dataclass(frozen=True, slots=True)
class AlignmentPolicy:
    """The settings for combining a commit with a node's own training.

    Attributes:
        alignment: The rule for the steps that were trained while the snapshot was being merged.
        rebase: Whether to keep the training of a snapshot that wasn't merged.
        outer: The run's outer optimizer, with which :class:`Eager` guesses the next commit.
        max_rebases: For how many rounds in a row unmerged training is kept.
        round_steps: Unless it is 0, a commit is loaded exactly this many steps after the node's snapshot, as
            :class:`Eager` needs.
    """

    alignment: Alignment = field(default_factory=Overwrite)
    rebase: bool = False
    outer: OuterOptimizer = field(default_factory=Nesterov)
    max_rebases: float = MAX_REBASES
    round_steps: int = 0

    @classmethod
    def from_settings(cls, settings: DiLoCo, *, splits_work: bool = False) -> "AlignmentPolicy":
        """Return the policy for a node's settings. A shared job (``splits_work``) always keeps unmerged training."""
        outer = settings.outer.for_round(settings.first_interval)
        if splits_work:  # dropped steps would be trained again, and could miss their merges again and again
            return cls(settings.alignment, rebase=True, outer=outer, max_rebases=math.inf)
        has_fixed_rounds = isinstance(settings.alignment, Eager) and settings.budget is None
        round_steps = settings.sync_every if has_fixed_rounds else 0
        return cls(settings.alignment, settings.stale == "rebase", outer, round_steps=round_steps)


@dataclass(frozen=True, slots=True, eq=False)
class PreparedChange:
    """The difference that a commit adds to a fragment. Another thread computes it, so training only has to add it.

    Attributes:
        origin: The array that was subtracted from the commit: the snapshot, or the previous commit. Only its identity
            is used, because a snapshot is overwritten with ``values``.
        values: The numbers to add to the model.
        buffers: The committed values of the fragment's buffers.
        pullback: The pullback that ``values`` also take out of the model, if any.
    """

    origin: ModelArray
    values: ModelArray
    buffers: FlatArray = field(default_factory=lambda: np.empty(0, np.float32))
    pullback: Pullback | None = None


@dataclass(frozen=True, slots=True)
class AlignmentState:
    """The part of an aligner's state that goes into a checkpoint.

    Attributes:
        mode: The state of the :class:`Adaptive` alignment.
        rebases: For how many rounds in a row the node has kept training that wasn't merged.
    """

    mode: AdaptiveState = INITIAL_ADAPTIVE_STATE
    rebases: int = 0


INITIAL_ALIGNMENT_STATE = AlignmentState()


class Aligner:
    """Writes the commits of one fragment into the model, and keeps as much local training as the policy allows.

    The :class:`Learner` has one for each fragment, and calls it on the training thread. Only :meth:`prepare_change`
    runs on the compute thread.

    Args:
        parameters: The parameters of the latest commit. The constructor writes them into the model.
        keep: Leave the model's values as they are instead, because they were trained on from that commit.

    Attributes:
        base: The parameters of the last commit.
        rounded_spans: The parts of the fragment that the model holds in a lower precision.
    """

    def __init__(
        self,
        model: Model,
        layout: FragmentLayout,
        parameters: FlatArray,
        policy: AlignmentPolicy,
        *,
        keep: bool = False,
        state: AlignmentState = INITIAL_ALIGNMENT_STATE,
    ) -> None:
        self._model = model
        self._layout = layout
        self._buffer_spans = buffer_spans(layout)
        self._buffer_layout = make_buffer_layout(layout)
        self._policy = policy
        self._snapshot: ModelArray | None = None
        self._anchor: ModelArray | None = None  # the snapshot, or what the model was set to after it
        self._own_outer_state: tuple[FlatArray, ...] = ()  # of Eager, from its first guess on
        self.continues_snapshot = False
        """Whether the model has been trained on from the last snapshot, and not from an older commit."""
        self.pullback: Pullback | None = None
        """The temporary correction that the model contains until the next commit, if any."""
        self._mode = state.mode
        self._rebases = state.rebases
        trained = self._read_model() if keep else None
        self.rounded_spans = find_rounded_spans(model, layout)
        self.snapshot_dtype = choose_dtype(model, layout, self.rounded_spans)
        self.base = parameters
        model.write(layout, parameters if trained is None else trained)

    @property
    def state(self) -> AlignmentState:
        """The part of this aligner's state that goes into a checkpoint."""
        return AlignmentState(self._mode, self._rebases)

    def record_snapshot(self, values: ModelArray, version: int, nodes: int = 1) -> None:
        """Remember a snapshot of the model, to tell later which training came after it.

        With :class:`Eager` and several nodes, this also sets the model to a guess of the next commit.

        Args:
            values: The fragment's current parameters. The caller must not change them any more.
            version: The version of the commit that they were trained from.
            nodes: How many nodes train.
        """
        self.continues_snapshot = True
        if isinstance(self._policy.alignment, Overwrite):
            return
        self._snapshot = values
        self._anchor = values
        if isinstance(self._policy.alignment, Eager) and nodes > 1:  # a node alone gets back what it has trained
            self._guess_commit(values, version, nodes)

    def pull_back(self, pullback: Pullback) -> bool:
        """Add a pullback (a correction that lasts until the next commit) to the model; return whether it was added.

        It isn't added if no snapshot is remembered any more.
        """
        if self._snapshot is None:
            return False
        add_to_model(self._model, self._layout, pullback.values)
        self.pullback = pullback
        self.continues_snapshot = False
        return True

    @property
    def can_prepare(self) -> bool:
        """Whether the policy and the model allow a commit to be added as a difference that another thread computes."""
        keeps_work = self._policy.rebase or isinstance(self._policy.alignment, Carry | Adaptive)
        is_supported = isinstance(self._model, AddableModel) and not isinstance(self._policy.alignment, Eager)
        return keeps_work and is_supported

    def prepare_change(self, parameters: FlatArray, *, merged: bool) -> PreparedChange | None:
        """Compute what :meth:`apply_commit` will probably add to the model. Any thread may call this.

        If the commit has ``merged`` this node's snapshot, the change overwrites that snapshot, which nothing else needs
        then. Returns None if the commit can't be applied as a difference.
        """
        if not self.can_prepare:
            return None
        change = self._compute_change(parameters, merged)
        pullback = self.pullback
        if change is not None and pullback is not None:
            values = change.values
            for_blocks(values.size, lambda start, stop: subtract_pullback(pullback, values[start:stop], start))
            change = replace(change, pullback=pullback)
        return change

    def _forget_snapshot(self) -> None:
        """Drop the references to the last snapshot and to any guess that followed it, which frees their memory."""
        self._snapshot = None
        self._anchor = None

    def _compute_change(self, parameters: FlatArray, merged: bool) -> PreparedChange | None:
        """Return the commit's ``parameters`` minus the snapshot if that was ``merged``, or else minus the last commit.

        The first case overwrites the snapshot. Returns None if the policy doesn't keep this training, or if the array
        to subtract is gone.
        """
        # The empty slice lets this work without buffers.
        buffers = np.concatenate([parameters[:0], *(parameters[span] for span in self._buffer_spans)])
        if merged:
            anchor = self._anchor
            if anchor is None or not isinstance(self._policy.alignment, Carry | Adaptive):
                return None
            subtract_like_model(parameters, anchor, self.rounded_spans, out=anchor)
            return PreparedChange(anchor, anchor, buffers)
        base = self.base
        if not self._policy.rebase:
            return None
        itemsize = np.dtype(self.snapshot_dtype).itemsize
        change: ModelArray = large_arrays.empty_bytes(base.size * itemsize).view(self.snapshot_dtype)
        subtract_like_model(parameters, base, self.rounded_spans, out=change)
        return PreparedChange(base, change, buffers)

    def apply_commit(
        self,
        parameters: FlatArray,
        *,
        merged: bool,
        cosine: float | None,
        drop_work: bool = False,
        change: PreparedChange | None = None,
        passed: int = 0,
    ) -> KeptWork:
        """Bring a commit into the model; return which of this node's training since the last commit was kept.

        Args:
            parameters: The committed parameters, which become the new :attr:`base`.
            merged: Whether the commit contains this node's snapshot.
            cosine: The mean cosine between the merged deltas, which :class:`Adaptive` goes by.
            drop_work: Overwrite the model with the commit, and keep nothing.
            change: The result of :meth:`prepare_change` for this commit. It is ignored if it no longer fits.
            passed: How many commits before this one never reached the model.
        """
        self._rebases += passed
        alignment = self._policy.alignment
        if isinstance(alignment, Adaptive):
            self._mode = update_adaptive_state(alignment, self._mode, cosine)

        # Decide which training to keep, and whether the prepared change does that.
        rebase = self._policy.rebase and not merged and not drop_work and self._rebases < self._policy.max_rebases
        origin = self._find_origin(merged, rebase)
        is_prepared = change is not None and change.origin is origin and not (rebase and self._was_moved_after_snapshot)
        if not is_prepared:
            change = None
        pullback = self.pullback
        self.pullback = None
        if change is not None and change.pullback is not None and change.pullback is not pullback:
            drop_work = True  # the model was reset after the change was prepared

        # Change the model.
        kept = KeptWork.NOTHING
        if change is not None and not drop_work:
            if pullback is not None and change.pullback is None:  # the change was prepared before it
                edit_model(self._model, self._layout, lambda start, part: subtract_pullback(pullback, part, start))
            self._add_change(change)
            kept = KeptWork.EVERYTHING if rebase else KeptWork.SINCE_SNAPSHOT
        elif drop_work or (origin is None and not isinstance(alignment, Blend)):
            self._model.write(self._layout, parameters)
        else:
            kept = self._align_model(parameters, merged, rebase, pullback)

        self.base = parameters
        self._rebases = self._rebases + 1 if kept is KeptWork.EVERYTHING else 0
        self._forget_snapshot()
        return kept

    def _add_change(self, change: PreparedChange) -> None:
        """Add a change to the model, and keep its buffers between their own values and the committed ones."""
        model = self._model
        buffer_layout = self._buffer_layout
        assert isinstance(model, AddableModel)
        buffers_before, buffers_after = np.empty((2, buffer_layout.size), np.float32)
        if self._buffer_spans:
            model.read(buffer_layout, buffers_before)
        model.add(self._layout, change.values)
        if self._buffer_spans:
            model.read(buffer_layout, buffers_after)
            limit_buffer(buffers_after, buffers_before, change.buffers)
            model.write(buffer_layout, buffers_after)

    def _find_origin(self, merged: bool, rebase: bool) -> ModelArray | None:
        """Return the values from which on the model's training is carried over to a commit; None if none is.

        They are the last commit for a ``rebase``, and otherwise the ``merged`` snapshot, or the guess that followed it.
        """
        if rebase:
            return self.base
        alignment = self._policy.alignment
        is_carrying = isinstance(alignment, Carry | Eager) or (isinstance(alignment, Adaptive) and self._mode.carrying)
        return self._anchor if merged and is_carrying else None

    @property
    def _was_moved_after_snapshot(self) -> bool:
        """Whether the model was set to other values after the last snapshot, as :class:`Eager` does with its guess."""
        return self._anchor is not self._snapshot

    def _align_model(self, commit: FlatArray, merged: bool, rebase: bool, pullback: Pullback | None) -> KeptWork:
        """End the pullback and combine the model's parameters with a new commit, in one pass over them.

        Returns which of this node's training was kept.
        """
        alignment = self._policy.alignment
        mode = self._mode
        anchor = self._anchor
        kept = KeptWork.NOTHING

        def align_block(start: int, local: FlatArray) -> None:
            """Align the model's values ``local`` in place, which begin at ``start`` in the fragment."""
            nonlocal kept
            stop = start + local.size
            if pullback is not None:
                subtract_pullback(pullback, local, start)

            base = commit[start:stop]  # only a rebase needs the old one
            if rebase:
                self._return_to_snapshot(start, local)
                base = scratch("alignment base", local.size, np.float32)
                np.copyto(base, self.base[start:stop])
                round_like_model(base, start, self.rounded_spans)
            anchor_part = None
            if anchor is not None:
                anchor_part = widen(anchor, start, stop, scratch("alignment anchor", local.size, np.float32))
            arrived = ArrivedCommit(commit[start:stop], local, base, anchor_part, merged)

            # Buffers must end up between their own values and the committed ones.
            spans_in_block = [span for span in self._buffer_spans if span.start < stop and start < span.stop]
            buffer_slices = [slice(max(span.start - start, 0), span.stop - start) for span in spans_in_block]
            own_buffers = [local[buffer_slice].copy() for buffer_slice in buffer_slices]
            kept = align(alignment, arrived, local, rebase=rebase, state=mode)
            for buffer_slice, own_buffer in zip(buffer_slices, own_buffers, strict=True):
                limit_buffer(local[buffer_slice], own_buffer, commit[start:stop][buffer_slice])

        edit_model(self._model, self._layout, align_block)
        return kept

    def keep_training(self, parameters: FlatArray) -> KeptWork:
        """Adopt a commit that consists of this node's snapshot alone, without writing it into the model.

        The model has these parameters already, or has trained on from them. Only a guess of :class:`Eager` is undone.
        """
        if self._was_moved_after_snapshot:
            edit_model(self._model, self._layout, self._return_to_snapshot)
        self.base = parameters
        self._rebases = 0
        self._forget_snapshot()
        return KeptWork.SINCE_SNAPSHOT

    def roll_back(self) -> None:
        """Overwrite the fragment in the model with its last commit, and forget the snapshot and all state since."""
        self.continues_snapshot = False
        self._forget_snapshot()
        self._own_outer_state = ()
        self.load_commit()

    def load_commit(self) -> None:
        """Overwrite the fragment in the model with its last commit, which also removes any pullback."""
        self.pullback = None
        self._model.write(self._layout, self.base)

    def _guess_commit(self, snapshot: ModelArray, version: int, nodes: int) -> None:
        """Set the model to the last commit plus this node's share of the next outer step, as :class:`Eager` does."""
        outer = self._policy.outer
        if not self._own_outer_state:
            self._own_outer_state = tuple(np.zeros(self._layout.size, np.float32) for _ in outer.state_names())
        delta = compute_delta(self.base, snapshot, self.rounded_spans)
        if is_finite(delta):  # otherwise the snapshot is refused, and the model is rolled back
            self._continue_from(guess_commit(outer, self.base, self._own_outer_state, version + 1, delta, nodes))

    def _continue_from(self, parameters: FlatArray) -> None:
        """Set the model to ``parameters`` after a snapshot, but keep the snapshot's buffers, such as BatchNorm's."""
        assert self._snapshot is not None, "this follows a snapshot"
        snapshot = copy_as_fp32(self._snapshot)
        for span in self._buffer_spans:
            parameters[span] = snapshot[span]
        self._model.write(self._layout, parameters)
        self._anchor = self._read_model()

    def _return_to_snapshot(self, start: int, trained: FlatArray) -> None:
        """Undo the jump from the snapshot to a guessed commit in one block of parameters, and keep later training.

        Args:
            start: The position of the block in the fragment.
            trained: The model's values in that block. They are changed in place.
        """
        if self._snapshot is None or self._anchor is None or self._anchor is self._snapshot:
            return
        stop = start + trained.size
        anchor = widen(self._anchor, start, stop, scratch("alignment anchor", trained.size, np.float32))
        snapshot = widen(self._snapshot, start, stop, scratch("alignment snapshot", trained.size, np.float32))
        shift(trained, anchor, snapshot, trained)

    def _read_model(self) -> FlatArray:
        """Return a copy of the fragment's current parameters in fp32."""
        values = large_arrays.empty(self._layout.size)
        self._model.read(self._layout, values)
        return values


def compute_delta(base: FlatArray, trained: ModelArray, rounded_spans: tuple[RoundedSpan, ...]) -> FlatArray:
    """Return a fragment's delta in a new array: the commit ``base``, rounded as in the model, minus ``trained``."""
    delta = large_arrays.empty(base.size)
    subtract_like_model(base, trained, rounded_spans, out=delta)
    return delta


def subtract_like_model(a: FlatArray, b: ModelArray, spans: tuple[RoundedSpan, ...], out: ModelArray) -> None:
    """Compute ``out = a - b``, after rounding both to the precision that the model has in the ``spans``.

    ``out`` may be ``b``. The difference of two bf16 numbers is a bf16 number too, unless one is more than twice as
    large as the other or has another sign. Then it is rounded, as deltas are.
    """
    if not spans and out.dtype == b.dtype == np.float32:
        subtract(a, b.view(np.float32), out.view(np.float32))
        return

    def subtract_block(start: int, stop: int) -> None:
        if spans and compiled_loops.approach_in_bf16(a[start:stop], b[start:stop], 1.0, out[start:stop]):
            return
        difference = scratch("left", stop - start, np.float32)
        subtract_part(a, b, spans, start, difference)
        if out.dtype == np.uint16:
            round_to_bf16(difference, out[start:stop].view(np.uint16))
        else:
            np.copyto(out[start:stop], difference)

    for_blocks(a.size, subtract_block)


def subtract_part(a: FlatArray, b: ModelArray, spans: tuple[RoundedSpan, ...], start: int, out: FlatArray) -> None:
    """Write ``out.size`` elements of ``a - b``, from ``start`` on, into the separate fp32 array ``out``.

    Both are first rounded to the precision that the model has in the ``spans``.
    """
    stop = start + out.size
    left = a[start:stop]
    if spans:
        np.copyto(out, left)
        round_like_model(out, start, spans)
        left = out
    right = widen(b, start, stop, scratch("right", out.size, np.float32))
    if spans and b.dtype == np.float32:
        right = right.copy()
        round_like_model(right, start, spans)
    np.subtract(left, right, out=out)
