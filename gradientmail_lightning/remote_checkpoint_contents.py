"""Remote checkpoints of a Lightning training: what Lightning saves in a checkpoint file, saved to the mailbox.

A process that starts with the same node name downloads the newest one while the trainer is set up, and puts it where a
checkpoint file would have been loaded, so Lightning restores it as usual. If the user passes a ``ckpt_path``, Lightning
loads that file instead.

Frozen parameters and hyperparameters are left out, because the program creates them again. So is the state of callbacks
that contains anything but plain data.
"""

import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final, cast

from gradientmail_core import ConfigurationError, Event, Mailbox
from gradientmail_core.plugin import (
    Callback,
    RemoteCheckpointSkipped,
    SavedState,
    combine_callbacks,
    download_remote_checkpoint,
)
from gradientmail_core.plugin.torch import (
    OptimizerState,
    ask_leader,
    check_state_names,
    get_random_state,
    load_value,
    save_values,
    set_random_state,
    simplify,
    trainable_state_names,
)
from gradientmail_lightning import internals

if TYPE_CHECKING:
    from lightning.pytorch import Trainer
    from lightning.pytorch.strategies import Strategy as _StockStrategy
else:
    _StockStrategy = object

NODE_STATE: Final = "gradientmail"
"""The key of the node's position in the run and in its data, among the states of the callbacks."""
IS_REMOTE: Final = "gradientmail_remote"
"""A key that is present in a checkpoint that came from the mailbox."""
OPTIMIZERS: Final = "gradientmail_optimizers"
"""The key of each optimizer's class and parameter groups, in a checkpoint from the mailbox."""

_EXCLUDED: Final = ("hparams", "hyper_parameters")
_REQUIRED: Final = frozenset(("state_dict", "optimizer_states", OPTIMIZERS, "lr_schedulers", "loops"))


class TrainerCheckpoint:
    """Converts a trainer's state for remote checkpoints in the mailbox, and restores it after a restart.

    The strategy has one, and lets it download a checkpoint before its first training. The session calls :meth:`save`
    whenever a remote checkpoint is due.

    Args:
        callbacks: Receive the events of the download.
    """

    def __init__(
        self,
        mailbox: str | os.PathLike[str] | Mailbox,
        callbacks: Sequence[Callback],
        secret: str | os.PathLike[str] | None = None,
    ) -> None:
        self._mailbox = mailbox
        self._secret = secret
        self._callbacks = callbacks
        self._omitted: dict[str, str] = {}
        self._trainer: Trainer | None = None
        self._replicas = 1
        self._random_state: object = None

    @property
    def omitted(self) -> Mapping[str, str]:
        """The parts of the state that can't be saved, each with the reason."""
        return self._omitted

    def omit(self, part: str, reason: str) -> None:
        """Record that a ``part`` of the state can't be saved, and why, in ``omitted``."""
        self._omitted[part] = reason

    def omit_unseeded_order(self, loader: object) -> None:
        """Record that the data's order can't be saved, if the loader's sampler has no generator of its own.

        Such a loader shuffles differently in each process.
        """
        sampler = getattr(getattr(loader, "batch_sampler", None), "sampler", None)
        if hasattr(sampler, "generator") and getattr(sampler, "generator", None) is None:
            self.omit("the order of the data", "with own_order=False it depends on the seed of the process")

    @property
    def is_unused(self) -> bool:
        """Whether no training of this strategy has begun yet."""
        return self._trainer is None

    def download(self, trainer: "Trainer", node: str) -> None:
        """Let ``trainer`` restore the newest checkpoint of ``node``, if there is one. All processes call this.

        Does nothing once this process has trained: a second training continues with what the process has.
        """
        if self._trainer is not None:
            return
        saved = ask_leader(trainer.world_size, lambda: self._download(node))
        if saved is not None:
            internals.offer_checkpoint(trainer, self._decode(saved, node))

    def _download(self, node: str) -> SavedState | None:
        """Download the node's newest usable checkpoint; None if there is none.

        Events about skipped checkpoints are passed on only if one is usable. Otherwise the session that joins next
        emits the same events.
        """
        skipped = list[Event]()
        emit = combine_callbacks(self._callbacks)

        def hold_back_skipped(event: Event) -> None:
            if isinstance(event, RemoteCheckpointSkipped):
                skipped.append(event)
            else:
                emit(event)

        saved = download_remote_checkpoint(self._mailbox, node, [hold_back_skipped], self._secret)
        if saved is not None:
            for event in skipped:
                emit(event)
        return saved

    def begin(self, trainer: "Trainer", replicas: int) -> None:
        """Remember the trainer whose state :meth:`save` returns, because it joins a run.

        Args:
            replicas: The number of the node's processes that read different data.
        """
        self._trainer = trainer
        self._replicas = replicas

    def restore_random_state(self) -> None:
        """Set the random generators, if a checkpoint was restored and this is its first batch.

        Earlier would be too early: Lightning draws random numbers between the restore and the first batch.
        """
        state = self._random_state
        self._random_state = None
        if state is not None:
            set_random_state(state)

    def save(self) -> SavedState:
        """Return a copy of the trainer's state after a batch, without frozen parameters and hyperparameters.

        Raises:
            ConfigurationError: If an optimizer's state is sharded, or a part that a restart needs isn't plain data.
        """
        trainer = self._trainer
        assert trainer is not None
        if any(hasattr(optimizer, "consolidate_state_dict") for optimizer in trainer.optimizers):
            raise ConfigurationError(
                "The optimizer's state is divided among several processes.", "Save checkpoints on disk instead."
            )

        checkpoint = internals.dump_checkpoint(trainer)
        names = trainable_state_names(trainer.lightning_module)
        checkpoint["state_dict"] = {name: checkpoint["state_dict"][name] for name in names}
        checkpoint["callbacks"].get(NODE_STATE, {}).pop("session", None)  # saved by the session itself
        checkpoint[OPTIMIZERS] = [OptimizerState(optimizer).describe() for optimizer in trainer.strategy.optimizers]

        checkpoint["callbacks"] = self._select_plain(checkpoint["callbacks"], "callback ")
        parts = {name: part for name, part in checkpoint.items() if not any(word in name for word in _EXCLUDED)}
        if self._replicas > 1:
            self.omit("random numbers", "each process of a node has its own")
        random_state = get_random_state() if self._replicas == 1 else None
        return save_values({"checkpoint": self._select_plain(parts, ""), "random": random_state})

    def load(self, state: SavedState) -> bool:
        """Do nothing, and return False: Lightning has restored the state already, or was given another checkpoint."""
        return False

    def _select_plain(self, parts: Mapping[str, object], prefix: str) -> dict[str, object]:
        """Return the parts that are plain data, and record the others as omitted, with ``prefix`` before their names.

        Raises:
            ConfigurationError: If a part that a restart needs isn't plain data.
        """
        selected = {}
        for name, part in parts.items():
            try:
                selected[name] = simplify(part, prefix + name)
            except ConfigurationError as error:
                if name in _REQUIRED:
                    raise
                self.omit(prefix + name, error.cause)
        return selected

    def _decode(self, saved: SavedState, node: str) -> dict[str, object]:
        """Return a remote checkpoint as Lightning would have loaded it from a file, and keep its random state.

        Raises:
            ConfigurationError: If another kind of program has saved it.
        """
        trainer = saved.plain.get("trainer")
        session = saved.plain.get("session")
        if not isinstance(trainer, dict) or "checkpoint" not in trainer:
            raise ConfigurationError(
                f"The remote checkpoint of {node} wasn't saved by Lightning.",
                "Start the program that saved it, or use another node name.",
            )
        trainer_state = SavedState(saved.arrays, trainer)
        checkpoint = load_value(trainer_state, "checkpoint")
        self._random_state = load_value(trainer_state, "random")
        checkpoint["callbacks"].setdefault(NODE_STATE, {})["session"] = session
        return {**checkpoint, IS_REMOTE: True}


class RestoreMixin(_StockStrategy):
    """Lets a strategy check that a remote checkpoint fits the model and the optimizers before it is restored.

    Users choose a checkpoint file themselves. A remote checkpoint is restored without being asked for, and PyTorch
    loads the state of a different optimizer without an error.
    """

    def load_model_state_dict(self, checkpoint: Mapping[str, object], strict: bool = True) -> None:
        """Restore the parameters. A remote checkpoint has no frozen ones, so these stay as they are."""
        is_remote = IS_REMOTE in checkpoint
        if is_remote:
            assert self.lightning_module is not None
            check_state_names(self.lightning_module, cast("Mapping[str, object]", checkpoint["state_dict"]))
        super().load_model_state_dict(checkpoint, strict=strict and not is_remote)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, object]) -> None:
        """Restore the optimizers. Raises :class:`ConfigurationError` for a remote checkpoint of other optimizers."""
        descriptions = checkpoint.get(OPTIMIZERS)
        if IS_REMOTE in checkpoint and isinstance(descriptions, list):
            if len(descriptions) != len(self.optimizers):
                raise ConfigurationError(
                    f"The remote checkpoint has {len(descriptions)} optimizers, this program {len(self.optimizers)}.",
                    "Start the program that saved it, or use another node name.",
                )
            for description, optimizer in zip(descriptions, self.optimizers, strict=True):
                OptimizerState(optimizer).check_matches(description)
        super().load_optimizer_state_dict(checkpoint)
