"""Runs a PyTorch script's training step once more, on fixed weights and samples, and leaves no trace of it.

The weights of two machines differ, and so does the state of their scripts. So the trial gets weights that depend only
on their names and shapes, and the state that the script had when it began to train.
"""

import io
import math
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stdout
from dataclasses import replace
from functools import partial
from typing import Any, Final, NoReturn, Protocol

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from gradientmail_core.adapters.data.piece_weights import PieceWeights
from gradientmail_core.adapters.data.random_states import (
    find_own_generators,
    is_generator,
    list_data_generators,
    list_model_generators,
    list_python_generators,
    preserved,
)
from gradientmail_core.adapters.data.same_samples import list_places
from gradientmail_core.adapters.data.torch_worker_calls import call_in_worker
from gradientmail_core.adapters.torch.script_state import ScriptState, is_plain
from gradientmail_core.adapters.torch.trial_numbers import (
    describe_device,
    find_precision,
    make_weights,
    sketch_gradients,
    smooth_relu,
    turn_off_dropout,
    updates_in_backward,
)
from gradientmail_core.events import logger
from gradientmail_core.plugin.attributes import do_nothing, replacing
from gradientmail_core.plugin.torch_access import AVERAGE_IN_STEP, CARRIED_RESULTS, TorchAccess
from gradientmail_core.protocol.step_result import StepResult, measure_gap
from gradientmail_core.utils.arithmetic import ceil_div

LOSS_SCALE: Final = 256.0
"""It keeps small gradients from vanishing in float16, and changes nothing in other precisions."""
COPIED_ELEMENTS: Final = 1 << 25
"""A tensor of up to this size, such as a memory bank, is copied for the trial. Larger ones are datasets."""


class TrialStep(Protocol):
    """A plugin's way to train one batch as a whole optimizer step, without the update and without logs."""

    def __call__(self, pieces: list[object], weights: PieceWeights, backward: Callable[[Tensor], None]) -> None:
        """Compute the loss of each of a batch's ``pieces``, weight it, and pass it to ``backward``."""


class TorchTrial:
    """The ``StepTrial`` of a PyTorch trainer.

    Args:
        access: The trainer, which has joined the run.
        loader: Its training loader, which reads by index.
        step: Trains a batch.
        weights: Weights the pieces of the job's batches.
        batch: The samples in a batch of the loader; 0 if its sampler decides that.
    """

    def __init__(
        self, access: TorchAccess, loader: "DataLoader[Any]", step: TrialStep, weights: PieceWeights, batch: int
    ) -> None:
        self._access = access
        self._loader = loader
        self._step = step
        self._weights = weights
        self._needs_graph = True
        self._has_erred = False
        self.is_halved = weights.cutter.halvings > 0
        self.batch = ceil_div(batch, weights.cutter.pieces)

    def trust_pieces(self) -> None:
        """Note that the pieces of a batch have proved to give the whole batch's gradient."""
        self._weights.trust(needs_graph=self._needs_graph)

    def run(self, samples: int, piece: int, *, seed: int = 0, nudge: float = 0.0) -> StepResult | None:
        """Return the result of the step for a batch of ``samples``; None if it fails, or can't be repeated."""
        result = self._run(samples, piece, seed, nudge)
        return self._run(samples, piece, seed, nudge) if self._has_erred else result

    def _run(self, samples: int, piece: int, seed: int, nudge: float) -> StepResult | None:
        access = self._access
        start = access.start_state
        adapter = access.adapter
        assert adapter is not None and start is not None, "it has joined a job"
        trained = {name: adapter.parameter(name) for name in sorted(adapter.parameter_names)}
        is_plain_model = all(map(is_plain, trained.values())) and not (adapter.is_sharded or adapter.uses_deepspeed)
        if not is_plain_model or updates_in_backward(trained.values()):
            return None

        copies = adapter.list_frozen_copies()
        replaced = {id(tensor) for tensor in (*trained.values(), *(copy for copy, _ in copies))}
        has_start = all(id(tensor) in replaced for tensor in start.list_lost())
        with self._undoing(trained), start.restored(), replacing(nn.functional, relu=smooth_relu):
            turn_off_dropout(access.module)
            try:
                with torch.no_grad():
                    for name, tensor in trained.items():
                        tensor.copy_(make_weights(name, tensor, nudge))
                    for copy, source in copies:
                        copy.copy_(source)
                result = self._examine(trained, samples, piece, seed)
            except Exception:  # it may need what a hook prepares, and must still train
                logger.debug("The trial step has failed.", exc_info=True)
                return None
        return result if has_start or result.obstacle else None

    @contextmanager
    def _undoing(self, trained: Mapping[str, Tensor]) -> Iterator[None]:
        """Return a context after which the script is as it was, and in which it prints nothing and makes no update."""
        access = self._access
        shapes = {tensor.shape for tensor in trained.values()}

        def may_change(tensor: Tensor) -> bool:
            return tensor.shape in shapes or (type(tensor) is Tensor and tensor.numel() <= COPIED_ELEMENTS)

        outside = nn.Module()  # it leads to the tensors that the optimizer trains outside of the model, too
        vars(outside)["_parameters"] = dict(trained)
        owners = [outside, *access.list_step_owners()]
        state = ScriptState(owners, may_change)
        with ExitStack() as undo:
            undo.callback(state.restore)
            for parameter in {*access.module.parameters(), *trained.values()}:
                undo.callback(setattr, parameter, "grad", parameter.grad)
                parameter.grad = None
            for optimizer in access.optimizers:
                undo.enter_context(replacing(optimizer, step=_refuse_update))
            if "torch._dynamo" in sys.modules and hasattr(torch.compiler, "set_stance"):  # it would compile again
                undo.enter_context(torch.compiler.set_stance("force_eager"))
            if (wandb := sys.modules.get("wandb")) is not None:
                undo.enter_context(replacing(wandb, log=do_nothing))
            undo.enter_context(redirect_stdout(io.StringIO()))
            undo.enter_context(torch.enable_grad())
            yield

    def _examine(self, trained: Mapping[str, Tensor], samples: int, piece: int, seed: int) -> StepResult:
        """Train the batch, and find out whether that leaves state behind which machines can't share."""
        access = self._access
        before = ScriptState(access.list_step_owners())
        result = self._train(trained, before.generators, samples, piece, seed)

        chosen = {*map(id, trained.values()), *map(id, access.module.buffers() if access.options.buffers else ())}
        found = ScriptState(access.list_step_owners()).tensors
        changed = [tensor for tensor in before.list_changed() if id(tensor) not in chosen]
        added = [tensor for key, tensor in found.items() if key not in before.tensors and key not in chosen]
        shapes = {tensor.shape for tensor in trained.values()}
        if any(tensor.shape in shapes and tensor.ndim > 1 for tensor in changed):
            return replace(result, obstacle=AVERAGE_IN_STEP)
        # Vectors are statistics, which the run keeps. Matrices are only reported, unless the next step shows them.
        if any(tensor.ndim > 1 for tensor in (*changed, *added)):
            second = self._train(trained, before.generators, samples, piece, seed)
            if measure_gap(result, second).is_real:
                return replace(result, obstacle=CARRIED_RESULTS)
        return result

    def _train(
        self, trained: Mapping[str, Tensor], own_generators: list[object], samples: int, piece: int, seed: int
    ) -> StepResult:
        """Train the batch with dropout off, and return its loss and gradient."""
        access = self._access
        loader = self._loader
        places = list_places(len(loader.dataset))  # type: ignore[arg-type]  # it reads by index
        indices = [next(places) for _ in range(samples)]
        groups = [indices[first : first + piece] for first in range(0, samples, piece)]
        collate = partial(_collate, loader.collate_fn, groups, seed)
        pieces = call_in_worker(loader, collate) if loader.num_workers else collate(loader.dataset)
        weights = self._weights.copy_for_trial([len(group) for group in groups])

        losses = []
        dtypes = set()

        def backward(loss: Tensor) -> None:
            losses.append(loss.item())
            (loss.float() * LOSS_SCALE).backward()  # type: ignore[no-untyped-call]  # torch leaves it unannotated

        def note_dtype(saved: Tensor) -> Tensor:
            dtypes.add(saved.dtype)
            return saved.detach()

        for tensor in trained.values():
            tensor.grad = None
        generators = list_python_generators() + list_model_generators() + find_own_generators(own_generators)
        with preserved(generators):
            for generator in generators:
                generator.seed(seed)
            with torch.autograd.graph.saved_tensors_hooks(note_dtype, lambda saved: saved):
                self._step(pieces, weights, backward)
        if len(groups) > 1:
            self._needs_graph = weights.needs_graph
        self._has_erred = weights.has_erred

        device = next(iter(trained.values())).device
        start = f"{access.start_step} {samples} {zlib.crc32(' '.join(trained).encode())}"
        gradient = (sketch_gradients(trained) / LOSS_SCALE).tolist()
        precision = find_precision(dtypes, device)
        return StepResult(start, math.fsum(losses), tuple(gradient), precision, describe_device(device), len(groups))


def _collate(collate: Callable[[Any], object], groups: Sequence[list[int]], seed: int, dataset: Any) -> list[object]:
    """Return a batch for each group of indices. A sample's augmentation depends only on its index and the seed."""
    of_collate = filter(is_generator, getattr(collate, "__dict__", {}).values())
    generators = list_data_generators() + find_own_generators([dataset, *of_collate])

    def read(index: int) -> object:
        for generator in generators:
            generator.seed((index + seed) % 2**32)
        return dataset[index]

    with preserved(generators):
        return [collate([read(index) for index in group]) for group in groups]


def _refuse_update(*_: object, **__: object) -> NoReturn:
    raise RuntimeError("The training step updates the weights itself.")
