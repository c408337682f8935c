"""Leads all processes of a node to the run of their job, and to the checkpoint at which that begins."""

import json
import tempfile
from collections.abc import Callable
from dataclasses import astuple, replace
from functools import partial
from pathlib import Path

import numpy as np

from gradientmail_core.errors import GradientMailError
from gradientmail_core.plugin.options import TrainerOptions
from gradientmail_core.plugin.trainer_access import TrainerAccess
from gradientmail_core.protocol.training_records import MAX_WEIGHTS, Beginning, parse_decisions
from gradientmail_core.session.node_session import NodeProcesses, NodeSession
from gradientmail_core.session.session import Session
from gradientmail_core.session.stages.evidence import add_data, add_evidence
from gradientmail_core.session.stages.run_finder import Destination, Request, RunFinder
from gradientmail_core.session.stages.stage import Stage


class JobRoute:
    """The way of one training. All processes call the methods in the same order."""

    def __init__(self, options: TrainerOptions, trainer: TrainerAccess) -> None:
        self._stages, self._trainer, self._past = options.stages, trainer, trainer.make_past()
        place = options.mailbox, options.fixed_name, options._secret
        self.finder = RunFinder(*place, options.lease_timeout, trainer.tell, encrypt=options._encrypt)
        self.destination = Destination(options.stages.current)
        self._compares_data = options.own_order
        self._request: Request | None = None
        self._step, self._has_restored = trainer.count_steps()[0], False

    def find(self, processes: NodeProcesses, saved: object) -> None:
        """Choose the stage. Call it again if that is replaced. ``saved`` is the session's state in the checkpoint."""

        def find() -> Destination:
            if self._request is not None:
                return self.finder.follow(self._request)
            self._request = self._make_request(processes, saved)
            return self.finder.find(self._request)

        stage, first, *flags = processes.run(lambda: astuple(find()))
        self.destination = Destination(Stage(*stage), first and Beginning(*first), *flags)
        self._stages.current = self.destination.stage
        if (beginning := self.destination.beginning) is not None and self._step < beginning.step:
            self._past.adopt(parse_decisions(beginning))

    def _make_request(self, processes: NodeProcesses, saved: object) -> Request:
        own, step = self._trainer.identify(), self._step
        weights = self._trainer.sample_weights().values()
        # Biases and scales are constant at first, so the last tensor that isn't shows most.
        varied = [one[:MAX_WEIGHTS] for one in weights if one.size and np.isfinite(one).all() and np.ptp(one)]
        values = tuple(map(float, max(reversed(varied), key=len, default=())))
        own = replace(own, processes=processes.size, step=step, is_resumed=own.is_resumed or step > 0, weights=values)
        run = saved.get("run") if isinstance(saved, dict) else None
        decisions = json.dumps(self._past.describe()) if step else ""
        own = add_evidence(own, processes.model, trusts_seed=not self._trainer.sets_seed)
        if self._compares_data:
            own = add_data(own, self._trainer.find_data())
        return Request(own, self._stages.current, processes.model, self._stages.is_next, run, decisions)

    def count_earlier(self, position: int) -> int:
        """Return the steps before the run, for a trainer at ``position``."""
        first = self.destination.beginning
        return first.step if first is not None and first.stage == self._stages.current.number else position

    def confirm(self, node: NodeSession) -> None:
        """When the job has accepted the node, upload the best models if it begins at this node's checkpoint."""
        first = self.destination.beginning

        def confirm(session: Session) -> None:
            self.finder.confirm()
            if first and self._request and first.step and self._request.decisions == first.decisions:
                for number, find in enumerate(self._past.list_files()):
                    with session.pause(), session._get_job().timer.waiting():
                        self._upload(first.stage, number, find)

        node.run_on_leader(confirm)

    def _upload(self, stage: int, number: int, find: Callable[[Path], Path]) -> None:
        try:
            with tempfile.TemporaryDirectory() as folder:
                self.finder.upload(stage, number, partial(find, Path(folder, "model")))
        except GradientMailError:
            raise
        except Exception as error:  # safetensors has an error of its own for a full disk
            self._trainer.tell(
                f"the best model from before the checkpoint can't be uploaded ({error}). If it stays the best, take "
                "the result from this machine."
            )

    def restore_best(self, node: NodeSession) -> None:
        """At the end, get the models from before the checkpoint that are still the best. Safe to call twice."""
        first, has_restored, self._has_restored = self.destination.beginning, self._has_restored, True
        if first is None or not first.step or has_restored:
            return

        def download(number: int, path: Path) -> bool:
            is_whole = node.run_on_leader(lambda _: self.finder.download(first.stage, number, path))
            if not is_whole:
                self._trainer.tell(
                    f"the best model is from before step {first.step:,}, and the machine with the checkpoint hasn't "
                    "uploaded it. So this machine ends with another model. Take the result from that machine."
                )
            return is_whole

        self._past.restore_best(parse_decisions(first), download)
