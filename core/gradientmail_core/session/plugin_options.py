"""The options that all integrations have: their defaults from the environment, their checks, and their session."""

import logging
import os
from collections.abc import Sequence
from typing import get_args

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import Callback
from gradientmail_core.job.checks import check_splitting
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.session.algorithm_dispatch import Algorithm, with_budget
from gradientmail_core.session.argument_checks import check_numbers
from gradientmail_core.session.environment_variables import (
    algorithm_from_env,
    mailbox_from_env,
    resolve_role,
    resolve_split_work,
)
from gradientmail_core.session.evaluation_weights import EvaluationMode
from gradientmail_core.session.plugin_stages import TrainerStages
from gradientmail_core.session.remote_checkpoint import Checkpointable, resolve_checkpoint_interval
from gradientmail_core.session.session import Session
from gradientmail_core.session.stages.earlier_trainings import allow_new_model
from gradientmail_core.tensors.model import Model
from gradientmail_core.user_text import ENV_PREFIX, read_variable

logger = logging.getLogger("gradientmail")


class TrainerOptions:
    """Base of a callback or a strategy, whose attributes the options become.

    It has no constructor, because a strategy passes its other arguments on to Lightning's.
    """

    def set_options(
        self,
        *,
        mailbox: str | os.PathLike[str] | Mailbox | None,
        algorithm: Algorithm | None,
        split_work: bool | None,
        max_cost: float | str | None,
        node: str | None,
        min_nodes: int,
        syncer: str | None,
        role: str | None,
        secret: str | os.PathLike[str] | None,
        encrypt: bool,
        lease_timeout: float,
        progress_timeout: float,
        close_timeout: float | None,
        remote_checkpoint_every: int | None,
        callbacks: Sequence[Callback] | None,
    ) -> None:
        """Take missing options from the environment. Raises :class:`ConfigurationError` for those that can't work."""
        check_numbers(min_nodes, lease_timeout, progress_timeout)
        self.mailbox = mailbox or mailbox_from_env(os.environ)
        self.algorithm = with_budget(algorithm or algorithm_from_env(os.environ), max_cost)
        self.fixed_name = node or read_variable(ENV_PREFIX + "NODE")
        self.min_nodes = min_nodes
        self.syncer = syncer or read_variable(ENV_PREFIX + "SYNCER")
        self.role = resolve_role(role, os.environ)
        self.split_work = resolve_split_work(split_work, os.environ)
        if self.split_work:
            check_splitting(self.algorithm, self.role)
        self.lease_timeout = lease_timeout
        self.progress_timeout = progress_timeout
        self.close_timeout = close_timeout
        self.remote_checkpoint_every = resolve_checkpoint_interval(remote_checkpoint_every, self.fixed_name, os.environ)
        self._secret, self._encrypt, self._callbacks = secret, encrypt, callbacks
        self._has_stopped_saving = False
        self.stages = TrainerStages(self.mailbox, self.fixed_name, secret)

    def make_session(
        self, model: Model, node: str | None, checkpoint: Checkpointable | None, *, is_restorable: bool = True
    ) -> Session:
        """Return a session in the current stage.

        It saves ``checkpoint`` if remote checkpoints are on, and if one of this stage ``is_restorable`` by a restart.
        """
        stage, every = self.stages.current, self.remote_checkpoint_every
        if every is not None and not is_restorable:
            if not self._has_stopped_saving:
                logger.warning(
                    "This node saves no more remote checkpoints, because a restart restores only those of its first "
                    "run, and training continues in a new one. Its weights are still merged. To keep the rest of its "
                    "state, save checkpoints on disk."
                )
            every, self._has_stopped_saving = None, True
        allow_new_model(model)
        return Session(
            model,
            mailbox=stage.mailbox(self.mailbox, model.schema),
            split_work=self.split_work,
            algorithm=self.algorithm,
            node=node,
            min_nodes=self.min_nodes,
            own_order=False,  # each integration changes the order of its trainer's batches
            syncer=self.syncer,
            role=stage.role(self.role),
            secret=self._secret,
            encrypt=self._encrypt,
            lease_timeout=self.lease_timeout,
            progress_timeout=self.progress_timeout,
            close_timeout=self.close_timeout,
            remote_checkpoint=checkpoint if every is not None else None,
            remote_checkpoint_every=every,
            callbacks=self._callbacks,
        )


def check_data_options(*, tokens: object, max_batch_size: int | None, evaluate: str) -> None:
    """Raise :class:`ConfigurationError` if one of these options can't work."""
    if tokens is not None and not callable(tokens):
        raise ConfigurationError(f"tokens is {tokens!r}.", "Pass a function that returns the size of a batch.")
    if max_batch_size is not None and max_batch_size < 1:
        raise ConfigurationError(f"max_batch_size is {max_batch_size}.", "Use 1 or more.")
    if evaluate not in get_args(EvaluationMode):
        raise ConfigurationError(f"evaluate is {evaluate!r}.", "Use 'local' or 'global'.")


def describe_unmerged_buffers(names: Sequence[str]) -> str:
    """Tell a user who hasn't set ``buffers`` which ones stay local."""
    return (
        f"{len(names)} buffers (such as {names[0]}) are not merged. Each node keeps its own. To merge them, set "
        "buffers='mean' on every node; to hide this warning, set buffers='statistics'."
    )
