"""Leads all processes of a node to the run of their job, and to the checkpoint at which that begins."""

import json
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from gradientmail_core.errors import GradientMailError
from gradientmail_core.plugin.options import TrainerOptions
from gradientmail_core.plugin.trainer_access import TrainerAccess
from gradientmail_core.protocol.training_records import parse_decisions
from gradientmail_core.session.participant import Participant
from gradientmail_core.session.processes import NodeProcesses
from gradientmail_core.session.runtime.arrival import Arrival
from gradientmail_core.session.session import Session
from gradientmail_core.session.trainings.evidence import add_data, add_evidence
from gradientmail_core.session.trainings.route import Route
from gradientmail_core.session.trainings.run_finder import Request, RunFinder

T = TypeVar("T")


class JobRoute(Route):
    """Finds and joins the run of a plugin's shared job, among all trainings that the mailbox holds.

    If the job begins at one machine's checkpoint, this also passes the best models from before that checkpoint to the
    other machines. :class:`Training` creates one route for each training. All processes of the node call its methods in
    the same order.

    Args:
        options: The plugin's options.
        trainer: The trainer that is about to train.
        saved: The session's state in the trainer's checkpoint, or None.
        join_stage: Joins the run of ``options.stages.current``, and returns the node's session.
    """

    def __init__(
        self,
        options: TrainerOptions,
        trainer: TrainerAccess,
        saved: object,
        join_stage: Callable[[NodeProcesses, Arrival, object], Session],
    ) -> None:
        connection = options.run_connection
        finder = RunFinder(
            options.mailbox,
            options.fixed_name,
            connection.secret,
            options.lease_timeout,
            trainer.tell,
            encrypt=connection.encrypt,
        )
        super().__init__(finder, trainer.tell)
        self._stages = options.stages
        self._trainer = trainer
        self._past = trainer.make_past()
        self._saved = saved
        self._join_stage = join_stage
        self._compares_data = options.own_order
        self._step = trainer.count_steps()[0]
        self._has_restored = False
        self._processes = trainer.open_stage()

    def start_hosts(self, start: Callable[[], None]) -> None:
        """Call ``start`` on the first process. It comes before :meth:`join`, so that a refusal leaves no record."""
        self._run_on_leader(start)

    def enter_next_stage(self) -> None:
        """Join the job's next run, which has more trainable parameters. The node has left the last run already."""
        self._processes = self._trainer.open_stage()
        with self._trainer.waiting():
            self._node = self._join_stage(self._processes, self.begin_stage(), None)

    def _run_on_leader(self, work: Callable[[], T]) -> T:
        """Call ``work`` on the node's first process, and return its result on all processes."""
        return self._processes.run(work)

    def _enter(self, arrival: Arrival) -> None:
        """Join the run of ``destination``.

        If the job begins after this trainer's step, the trainer first adopts the best score and the early stopping
        state of the checkpoint at which the job begins.
        """
        self._stages.current = self.destination.stage
        if (beginning := self.destination.beginning) is not None and self._step < beginning.step:
            self._past.adopt(parse_decisions(beginning))
        self._node = self._join_stage(self._processes, arrival, self._saved)
        self._saved = None

    def _leave(self, reason: str) -> None:
        """Abort the node's session without publishing, and set up the processes for the next join."""
        self._node.run_on_leader(lambda leader: leader.abort(reason))
        self._node.close()
        self._processes = self._trainer.open_stage()

    def _describe(self) -> Request:
        """Return a description of this training: its settings, step, weights, data and checkpoint."""
        processes = self._processes
        step = self._step
        identity = self._trainer.identify()
        is_resumed = identity.is_resumed or step > 0
        identity = replace(identity, processes=processes.size, step=step, is_resumed=is_resumed)

        saved_run = self._saved.get("run") if isinstance(self._saved, dict) else None
        decisions = json.dumps(self._past.describe()) if step else ""
        identity = add_evidence(identity, processes.model, trusts_seed=not self._trainer.sets_seed)
        if self._compares_data:
            identity = add_data(identity, self._trainer.find_data())
        return Request(identity, self._stages.current, processes.model, saved_run, decisions)

    def confirm(self) -> None:
        """Record that the job has accepted this node.

        If the job begins at this node's checkpoint, also upload the best models from before that checkpoint.
        """
        super().confirm()
        beginning = self.destination.beginning

        def upload(leader: Participant) -> None:
            if beginning and self.request and beginning.step and self.request.decisions == beginning.decisions:
                for number, find_file in enumerate(self._past.list_files()):
                    with leader.pause(), leader.get_job().timer.waiting():
                        self._upload(beginning.stage, number, find_file)

        self._node.run_on_leader(upload)

    def _upload(self, stage: int, number: int, find_file: Callable[[Path], Path]) -> None:
        """Upload one file of the best models. If it can't be read or written locally, only tell the user.

        Args:
            stage: The number of the run that begins at the checkpoint.
            number: The file's position in :meth:`Past.list_files`.
            find_file: Returns the file's path. It gets a temporary path to which it may write the file.
        """
        try:
            with tempfile.TemporaryDirectory() as folder:
                self.finder.upload(stage, number, partial(find_file, Path(folder, "model")))
        except GradientMailError:
            raise
        except Exception as error:  # safetensors has an error of its own for a full disk
            self._trainer.tell(
                f"The best model from before the checkpoint can't be uploaded ({error}). If it stays the best, take "
                "the result from this machine."
            )

    def restore_best(self) -> None:
        """At the job's end, download the models from before its checkpoint that are still the best.

        Does nothing if the job didn't begin at a checkpoint, or when it is called again.
        """
        beginning = self.destination.beginning
        has_restored = self._has_restored
        self._has_restored = True
        if beginning is None or not beginning.step or has_restored:
            return

        def download(number: int, path: Path) -> bool:
            is_whole = self._run_on_leader(lambda: self.finder.download(beginning.stage, number, path))
            if not is_whole:
                self._trainer.tell(
                    f"The best model is from before step {beginning.step:,}, and the machine with the checkpoint "
                    "hasn't uploaded it. So this machine ends with another model. Take the result from that machine."
                )
            return is_whole

        self._past.restore_best(parse_decisions(beginning), download)
