"""The options that all integrations have: their defaults from the environment, their checks, and their session."""

import logging
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, cast, get_args

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.job.checks import STORED_MODE, choose_splitting, find_obstacle
from gradientmail_core.mailbox import Mailbox
from gradientmail_core.plugin.stages import TrainerStages
from gradientmail_core.script_hosts.host_arguments import choose_node_name, choose_secret, is_on_host
from gradientmail_core.script_hosts.host_starter import HostStarter, RunOptions
from gradientmail_core.script_hosts.mailbox_choice import choose_mailbox, describe_mailbox
from gradientmail_core.session.driver.early_agreement import EarlyAgreement
from gradientmail_core.session.participant import Participant
from gradientmail_core.session.runtime.algorithm_dispatch import with_budget
from gradientmail_core.session.runtime.argument_checks import check_numbers
from gradientmail_core.session.runtime.environment_variables import (
    SPLIT_WORK,
    algorithm_from_env,
    mailbox_from_env,
    resolve_lease_timeout,
    resolve_role,
    resolve_split_work,
    resolve_switch,
)
from gradientmail_core.session.runtime.evaluation_weights import EvaluationMode
from gradientmail_core.session.runtime.remote_checkpoint import Checkpointable, resolve_checkpoint_interval
from gradientmail_core.session.runtime.signals.short_tracebacks import shorten_tracebacks
from gradientmail_core.session.session import Session
from gradientmail_core.session.trainings.earlier_trainings import allow_new_model
from gradientmail_core.session.trainings.start import begin_script_start
from gradientmail_core.tensors.batchnorm_buffers import BufferMode
from gradientmail_core.tensors.model import Model
from gradientmail_core.utils.launch_environment import is_own_mailbox
from gradientmail_core.utils.limits import check_limit
from gradientmail_core.utils.user_text import ENV_PREFIX, read_variable

logger = logging.getLogger("gradientmail")


@dataclass(frozen=True, slots=True)
class Connection:
    """The options with which a node reaches the others, apart from the mailbox's address.

    Attributes:
        secret: The run's secret, as text or as the path of a file. With None, the environment may have one.
        encrypt: Whether the script asks to encrypt the mailbox.
        hosts: Starts the machines of ``on=``. None without that argument.
    """

    secret: str | os.PathLike[str] | None = field(default=None, repr=False)
    encrypt: bool = False
    hosts: HostStarter | None = field(default=None, repr=False)


class TrainerOptions:
    """The arguments that all integrations have. They become attributes of the callback or the strategy.

    * ``on``: machines that train too, which you reach with ssh: a name, a list, or :class:`Hosts`. They get this
      script, and share its job.
    * ``mailbox``: URL of the bucket or directory that the nodes share, or a mailbox object
      (default: ``GRADIENTMAIL_MAILBOX`` in the environment, else with ``on`` the folder ``.gradientmail/run``).
    * ``split_work``: the machines share the trainer's steps and epochs, and so finish sooner; with False, every node
      makes all the steps. The same on every node (default: ``GRADIENTMAIL_SPLIT_WORK``, else True, unless the stored
      run has False, or gossip, ``global_batch_size``, ``syncer`` or ``role="either"`` needs it).
    * ``algorithm``: how the models are merged, the same on every node (default: ``GRADIENTMAIL_ALGORITHM``, else that
      of the run, and ``DiLoCo()`` for a new one, with the settings in the environment).
    * ``max_cost``: most dollars for each node's traffic and requests, such as ``"20/day"``, the same on every node
      (default: ``GRADIENTMAIL_MAX_COST`` in the environment, else $25 a day unless ``sync_every`` is set).
    * ``node``: name of this node (default: ``GRADIENTMAIL_NODE``, else the host name and a random suffix; a training
      that resumes on the same machine keeps its name).
    * ``min_nodes``: wait for this many nodes before training starts, unless the run has merged something already.
    * ``syncer``: name of the only node that merges, the same on every node; for stores without conditional writes
      (default: ``GRADIENTMAIL_SYNCER``, else none).
    * ``role``: ``"both"``; ``"learner"`` for a node that never merges for others; ``"either"`` for one that pauses
      training while it is elected to merge for all (default: ``GRADIENTMAIL_ROLE``, else ``"both"``).
    * ``secret``: text, or a file with text, that all nodes of the run share; objects that were written without it are
      ignored (default: ``GRADIENTMAIL_SECRET``, else none).
    * ``encrypt``: also encrypt everything in the mailbox. Needs a secret.
    * ``lease_timeout``: seconds without a sign of life after which other nodes consider this one crashed (default:
      120). A shared job takes over its steps much sooner.
    * ``progress_timeout``: seconds without a training step after which other nodes stop waiting for this one
      (default: 300).
    * ``close_timeout``: when training ends, seconds without progress after which the node stops waiting for its last
      merges (default: ``lease_timeout`` plus 30).
    * ``remote_checkpoint_every``: steps between two saves of the whole training state to the mailbox. A process that
      starts with the same ``node`` continues from there (default: ``GRADIENTMAIL_REMOTE_CHECKPOINT_EVERY``, else
      never).
    * ``tokens``: function that returns the size of a batch (default: the tokens in ``input_ids``, else the samples).
    * ``buffers``: ``"statistics"`` merges the running statistics of BatchNorm and similar layers, ``"mean"`` all
      buffers, and ``"local"`` none; the same on every node (default: ``"statistics"``, with a warning if there are
      others).
    * ``own_order``: compare the nodes' data and seed their steps; without ``split_work``, give each its own order.
    * ``max_batch_size``: with ``global_batch_size``, the largest batch of one process.
    * ``follow_run``: start at the run's current step, so that the trainer's steps and epochs hold for the whole run.
    * ``evaluate``: with ``split_work``, ``"once"`` lets one node make each evaluation, and ``"all"`` every node, on the
      same merged model (default: ``GRADIENTMAIL_EVALUATE``, else ``"all"`` if the script has hooks of its own). With
      ``"global"`` each node evaluates its last merged parameters, and with ``"local"`` its own, which is the default
      without ``split_work``. A job that chooses its best model, its rate or its end by a metric ignores these two.
    * ``callbacks``: functions that receive every event of the session, instead of the one that prints the important
      events.
    """

    _splits_by_default = False
    """Whether ``split_work`` is True only because nothing has spoken against it so far."""

    # Not a constructor, because a strategy passes its other arguments on to Lightning's.
    def set_options(self, given: Mapping[str, Any]) -> None:
        """Check the arguments of an integration, and store them as attributes. The environment fills in missing ones.

        Args:
            given: The arguments by name, usually the constructor's ``locals()``.

        Raises:
            ConfigurationError: An option can't work.
        """
        asked = read_variable(ENV_PREFIX + "EVALUATE") if given["evaluate"] == "auto" else None
        self.evaluate: str = asked.lower() if asked else given["evaluate"]
        check_data_options(tokens=given["tokens"], max_batch_size=given["max_batch_size"], evaluate=self.evaluate)
        self.min_nodes: int = given["min_nodes"]
        self.lease_timeout: float = given["lease_timeout"]
        self.progress_timeout: float = given["progress_timeout"]
        self.close_timeout: float | None = given["close_timeout"]
        check_numbers(self.min_nodes, self.lease_timeout, self.progress_timeout, close_timeout=self.close_timeout)

        # The run, and this node's part in it.
        has_hosts = given.get("on") is not None
        hosts = HostStarter(given["on"]) if has_hosts else None
        if has_hosts:
            shorten_tracebacks()  # as under `gradientmail run`, also while the script has no session
        mailbox = choose_mailbox(given["mailbox"], has_hosts=has_hosts)
        self.mailbox: str | os.PathLike[str] | Mailbox = mailbox or mailbox_from_env(os.environ)
        self.algorithm = with_budget(given["algorithm"] or algorithm_from_env(os.environ), given["max_cost"])
        self.fixed_name: str | None = choose_node_name(given["node"]) or read_variable(ENV_PREFIX + "NODE")
        self.syncer: str | None = given["syncer"] or read_variable(ENV_PREFIX + "SYNCER")
        self.role = resolve_role(given["role"], os.environ)
        wanted = resolve_split_work(given["split_work"], os.environ)
        self.split_work = choose_splitting(wanted, find_obstacle(self.algorithm, self.role, self.syncer), _tell)
        self._splits_by_default = self.split_work and wanted is None
        if has_hosts:
            begin_script_start(self.mailbox, splits_work=self.split_work)

        # The trainer's checkpoints, model and data.
        every = given["remote_checkpoint_every"]
        self.remote_checkpoint_every = resolve_checkpoint_interval(every, self.fixed_name, os.environ)
        self.buffers: BufferMode | None = given["buffers"] or cast(Any, read_variable(ENV_PREFIX + "BUFFERS"))
        self.own_order: bool = resolve_switch("own_order", given["own_order"], os.environ)
        self.max_batch_size: int | None = given["max_batch_size"]
        self.follows_run: bool = resolve_switch("follow_run", given.get("follow_run", True), os.environ)
        self.evaluates_committed = self.evaluate == "global"

        self.run_connection = Connection(choose_secret(given["secret"]), given["encrypt"], hosts)
        self._callbacks = given["callbacks"]
        self._has_stopped_saving = False
        self.stages = TrainerStages(self.mailbox, self.fixed_name, self._secret)
        if hosts is not None:
            hosts.begin(self.describe_run(self.min_nodes))

    def describe_run(self, min_nodes: int) -> RunOptions:
        """Return what the machines of ``on=`` need to know of the run."""
        lease_timeout = resolve_lease_timeout(self.lease_timeout, os.environ)
        return RunOptions(self.mailbox, self._secret, lease_timeout, min_nodes)

    @property
    def _secret(self) -> str | os.PathLike[str] | None:
        """The run's secret, as text or as the path of a file, or None."""
        return self.run_connection.secret

    def follow_stored_run(self, on_leader: Callable[[Callable[[], bool]], bool]) -> None:
        """Turn ``split_work`` off if it is only the default, and the mailbox's run has it off. All processes call this.

        The project's own mailbox decides nothing. A host doesn't look, because the user's computer tells it.

        Args:
            on_leader: Calls a function on the node's first process, and returns its result on all processes.
        """
        if not self._splits_by_default or is_on_host() or is_own_mailbox(describe_mailbox(self.mailbox)):
            return
        connection = self.run_connection
        if on_leader(EarlyAgreement(self.mailbox, connection.secret, encrypt=connection.encrypt).has_separate_steps):
            self.split_work = False
            self._splits_by_default = False
            _tell(STORED_MODE)
            if connection.hosts is not None:
                connection.hosts.variables[SPLIT_WORK] = "0"

    def make_participant(
        self, model: Model, node: str | None, checkpoint: Checkpointable | None, *, is_restorable: bool = True
    ) -> Participant:
        """Create the node's part in the run of the current stage, with these options. It isn't joined yet.

        Args:
            model: The adapter of the model to merge.
            node: The node's name, or None for a random one.
            checkpoint: The trainer's state, which the session saves if ``remote_checkpoint_every`` is set.
            is_restorable: Whether a restart would restore a remote checkpoint of this stage. If not, none is saved, and
                the user gets one warning.
        """
        stage = self.stages.current
        every = self.remote_checkpoint_every
        if every is not None and not is_restorable:
            if not self._has_stopped_saving:
                logger.warning(
                    "This node saves no more remote checkpoints, because a restart restores only those of its first "
                    "run, and training continues in a new one. Its weights are still merged. To keep the rest of its "
                    "state, save checkpoints on disk."
                )
            every = None
            self._has_stopped_saving = True
        allow_new_model(model)
        return Participant(
            model,
            mailbox=stage.mailbox(self.mailbox, model.schema),
            split_work=self.split_work and not self.stages.is_unshared,
            algorithm=self.stages.adopted_algorithm or self.algorithm,
            node=node,
            min_nodes=1 if self.stages.is_unshared else self.min_nodes,
            own_order=False,  # each integration changes the order of its trainer's batches
            syncer=self.syncer,
            role=stage.role(self.role),
            secret=self._secret,
            encrypt=self.run_connection.encrypt,
            lease_timeout=self.lease_timeout,
            progress_timeout=self.progress_timeout,
            close_timeout=self.close_timeout,
            remote_checkpoint=checkpoint if every is not None else None,
            remote_checkpoint_every=every,
            callbacks=self._callbacks,
        )


class SessionOptions(TrainerOptions):
    """The options of a training in a ``session`` that the user has made. Such a training has only one stage."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.mailbox = session.mailbox_url
        self.split_work = session.splits_work
        self.fixed_name = None
        self.remote_checkpoint_every = None
        self.run_connection = Connection()
        self.follows_run = True
        self.stages = TrainerStages(None, None, None)
        self.min_nodes = 1

    def make_participant(self, *_: object, **__: object) -> Participant:
        """Return that of the user's session, whatever the arguments."""
        if self._session.participant is None:
            raise ConfigurationError("The session has no mailbox.", "Give it one, or train without the session.")
        return self._session.participant


def read_options(environment: Mapping[str, str], split_work: bool | None) -> dict[str, Any]:
    """Return a plugin's arguments that the variables in ``environment`` set, for a command that has no script.

    ``split_work`` is the command's own flag, or None. Raises :class:`ConfigurationError` for values that can't work.
    """
    node = read_variable(ENV_PREFIX + "NODE", environment)
    return {
        "mailbox": mailbox_from_env(environment),
        "split_work": resolve_split_work(split_work, environment),
        "algorithm": algorithm_from_env(environment),
        "node": node,
        "syncer": read_variable(ENV_PREFIX + "SYNCER", environment),
        "role": resolve_role(None, environment),
        "remote_checkpoint_every": resolve_checkpoint_interval(None, node, environment),
    }


def _tell(text: str) -> None:
    logger.warning("GradientMail: %s", text)


def check_data_options(*, tokens: object, max_batch_size: int | None, evaluate: str) -> None:
    """Raise :class:`ConfigurationError` if ``tokens``, ``max_batch_size`` or ``evaluate`` has an invalid value."""
    if tokens is not None and not callable(tokens):
        raise ConfigurationError(f"tokens is {tokens!r}.", "Pass a function that returns the size of a batch.")
    check_limit("max_batch_size", max_batch_size)
    if evaluate not in get_args(EvaluationMode):
        raise ConfigurationError(
            f"evaluate is {evaluate!r}.", "Use 'once', 'all', 'local' or 'global', or leave it out."
        )
