"""Handles a ``Trainer``'s events without ``split_work``, where every node makes all steps on its own batches."""

import sys
from collections.abc import Mapping

from transformers import TrainerControl, TrainerState, TrainingArguments

from gradientmail_core import Session
from gradientmail_core.plugin import TrainerOptions, describe_overtaken
from gradientmail_core.plugin.torch import CommonOrder, describe_fixed_order
from gradientmail_hf import data, late_join
from gradientmail_hf.internals import Method
from gradientmail_hf.local_checkpoint_file import Progress
from gradientmail_hf.remote_checkpoint_contents import DataPosition, RestoredProgress
from gradientmail_hf.trainer_access import HfAccess, logger
from gradientmail_hf.trainer_run import TrainerRun
from gradientmail_hf.training_mode import TrainingMode


class SeparateSteps(TrainingMode):
    """A training without ``split_work``: the trainer runs its own loop, and the run only merges the nodes' weights.

    A node that joins late starts at the run's step, and a slow one ends when the others have reached the last step.
    Each node reads the data in its own order, or takes its part of a common batch if there is a ``global_batch_size``.
    """

    def __init__(self, run: TrainerRun, options: TrainerOptions) -> None:
        self._run = run
        self._training = run.training
        self._options = options
        self._fast_forward: late_join.FastForward | None = None
        """Where the trainer continues after a late join or a remote checkpoint. None if it wasn't moved."""

    def after_join(self, access: HfAccess, node_name: str, progress: Progress | None) -> None:
        """Set the order and the batch size of the trainer's loader, and let its loop start where the node continues."""
        trainer = self._run.get_trainer()
        loader = access.parts["train_dataloader"]
        checkpoint = access.checkpoint
        restored = checkpoint.restored if checkpoint is not None else None

        self._fast_forward = access.fast_forward
        if self._fast_forward is None and restored is not None:
            self._fast_forward = late_join.resume_trainer(trainer, loader, restored.step)

        has_common_order = self._choose_order(trainer.args, loader)
        if self._options.algorithm.global_batch_size is not None:
            position = self._find_data_position(trainer.args, node_name, progress, restored)
            self._resize_batches(loader, position, has_common_order=has_common_order)
        if checkpoint is not None:
            checkpoint.omit_unsaved_data(loader, has_position=self._run.elastic_batches is not None)

        late_join.shift_old_loop(trainer, self._fast_forward)

    def on_epoch_begin(self) -> None:
        """If parameters became trainable, continue in a new run that merges them too."""
        self._training.follow_unfreezing()

    def on_step_end(self, state: TrainerState, control: TrainerControl, parts: Mapping[str, object]) -> None:
        """End the training with this step if faster nodes have taken the run to the last one."""
        access = self._run.access
        if access is not None and self._node.is_overtaken:
            access.tell(describe_overtaken(state.global_step, state.max_steps))
            late_join.skip_to_end(self._run.get_trainer(), parts["train_dataloader"], control)

    def run_epoch(self, original: Method, args: tuple[object, ...], kwargs: Mapping[str, object]) -> object:
        """Call the trainer's ``original`` epoch method, without the epochs and batches that this node has skipped."""
        if self._fast_forward is None:
            return original(*args, **kwargs)
        trainer = self._run.get_trainer()
        if trainer.state.global_step >= trainer.state.max_steps:
            return None
        return original(*args, **late_join.shift_epoch_arguments(kwargs, self._fast_forward, trainer.args.output_dir))

    # -- data ----------------------------------------------------------------------------------------------

    @property
    def _node(self) -> Session:
        assert self._training.node is not None, "join comes first"
        return self._training.node

    def _choose_order(self, args: TrainingArguments, loader: object) -> bool:
        """Seed the loader's sampler, unless ``own_order`` is off.

        Returns:
            Whether all nodes read the same order, and each takes its part of every batch.
        """
        if not self._options.own_order:
            return False
        script_seed = args.seed if args.data_seed is None else args.data_seed
        if self._node.batch_part is not None and data.can_share_order(loader):
            data.seed_sampler(loader, script_seed)
            return True
        self._shuffle_in_own_order(loader, script_seed)
        return False

    def _shuffle_in_own_order(self, loader: object, script_seed: int) -> None:
        """Seed the loader's sampler with this node's own seed, or warn if its order can't be changed."""
        reason = data.why_order_fixed(loader)
        if reason is not None:
            if self._node.is_leader:
                logger.warning("GradientMail: %s", describe_fixed_order(reason))
            return

        options = self._options
        seed = self._node.run_on_leader(lambda leader: leader.data_seed(script_seed))
        has_global_batch = options.algorithm.global_batch_size is not None
        must_be_reproducible = has_global_batch or options.remote_checkpoint_every is not None
        if seed != script_seed or must_be_reproducible:
            data.seed_sampler(loader, seed)

    def _find_data_position(
        self, args: TrainingArguments, node_name: str, progress: Progress | None, restored: RestoredProgress | None
    ) -> DataPosition:
        """Return where resizable batches start: at a checkpoint's position, else about where the run is in its epoch.

        Args:
            args: The trainer's arguments.
            node_name: The name of this node.
            progress: From the checkpoint on disk, if the trainer resumes from one.
            restored: From the remote checkpoint, if one was restored.

        Returns:
            The state of the batch sampler; empty to start at the beginning.
        """
        if restored is not None and restored.data_position:
            return restored.data_position
        # Another node's position belongs to another order of the data.
        if progress is not None and progress.data_position and progress.node == node_name:
            return progress.data_position

        epoch_position = self._fast_forward.position if self._fast_forward is not None else None
        if epoch_position is None or args.ignore_data_skip:
            return {}
        samples = epoch_position.batches * args.train_batch_size * args.world_size
        return {"pass": epoch_position.epoch, "position": samples}

    def _resize_batches(self, loader: object, own_position: DataPosition, *, has_common_order: bool) -> None:
        """Let the loader's batches follow this node's share of ``global_batch_size``, or warn if they can't.

        Args:
            loader: The trainer's loader.
            own_position: Where this node is in the data.
            has_common_order: Whether all nodes read the same order. Then the step usually decides the position.
        """
        reason = data.why_batches_fixed(loader)
        if reason is not None:
            logger.warning("GradientMail: The training batches keep their size, because %s.", reason)
            return

        trainer = self._run.get_trainer()
        args = trainer.args
        step = trainer.state.global_step
        accumulated = args.gradient_accumulation_steps
        global_batch_size = self._options.algorithm.global_batch_size
        assert global_batch_size is not None, "only then do the batches change"

        # In a common order, only a node that continues alone, where it stopped, keeps its own position.
        position: DataPosition | int = own_position
        is_moved = self._fast_forward is not None and self._fast_forward.steps > 0
        is_alone = self._node.batch_part is not None and self._node.batch_part.is_whole
        if has_common_order and (is_moved or not is_alone) and not args.ignore_data_skip:
            position = data.samples_before_step(loader, step, accumulated, global_batch_size)

        max_batch_size = self._options.max_batch_size
        common_order = CommonOrder(self._training.get_batch_part, lambda: accumulated, max_batch_size)
        batches_per_step = args.world_size * accumulated
        self._run.elastic_batches = data.resize_batches(
            loader,
            lambda: min(self._divide_share(batches_per_step), max_batch_size or sys.maxsize),
            rank=args.process_index,
            world=args.world_size,
            skipped=0 if args.ignore_data_skip else data.batches_done_in_epoch(loader, step, accumulated),
            position=position,
            common=common_order if has_common_order else None,
        )

    def _divide_share(self, batches_per_step: int) -> int:
        """Return the batch size with which a step has this node's current share of the global batch; at least 1."""
        share = self._training.node.batch_share if self._training.node is not None else None
        return -(-(share or 1) // batches_per_step)  # rounded up
