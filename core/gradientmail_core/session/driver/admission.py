"""Lets a machine train a job's steps only if it trains them as the job's first machine does.

The first machine, the *founder*, stores its settings. When another machine comes, both make a trial step, and the
newcomer waits for the result of one that trains. If the script has state that can't be shared, all but one leave.
"""

import inspect
import json
import sys
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any, Final

from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import logger
from gradientmail_core.membership.same_model import JOIN_ANYWAY, compare_fields
from gradientmail_core.protocol.order_records import ALONE, FOUNDER, TRIAL
from gradientmail_core.protocol.step_result import Gap, StepResult
from gradientmail_core.protocol.trainer_profile import TrainerProfile
from gradientmail_core.script_hosts.lead import read_lead
from gradientmail_core.script_hosts.reports import report
from gradientmail_core.session.driver.data import JobData
from gradientmail_core.session.driver.session_job import OnLeader
from gradientmail_core.session.driver.step_proof import StepProof, StepTrial
from gradientmail_core.session.trainings.messages import advise_on_search

_LENGTHS: Final = ("steps", "max_steps", "max_epochs")
"""The job compares its length itself, and allows for packing."""
_LASTING: Final = ("held_out", "chat_template", "Optuna's trial")
"""The settings that no checkpoint changes."""
_MAX_REASON_CHARACTERS: Final = 500
_ONLY_MODEL: Final = "One machine has trained this job. This start gets only the model: use that machine's other files."


class Admission:
    """Checks this node against the others of its job, from the join on. The ``Driver`` has one for all stages.

    All processes call the methods in the same order, on the training thread.
    """

    def __init__(self) -> None:
        self._reason = ""
        """Why only one machine may train this job; empty if all may."""
        self._is_first_stage = True
        self._is_open = False
        self._has_met_others = False
        self._proof: StepProof | None = None
        self._owes_trial = False
        """Whether a machine that comes will wait for this one's trial step."""
        self.has_tried = False
        """Whether a trial step has shown which state the script's step keeps."""

    def open(
        self, on_leader: OnLeader, data: JobData, settings: Mapping[str, Any], trial: StepTrial | None, *, is_over: bool
    ) -> None:
        """Compare this node with the job, before it claims a step. This may wait for another node's trial step.

        Args:
            settings: The result of :func:`describe_settings`.
            trial: Repeats the script's step; None if that isn't possible.
            is_over: Whether the job has ended, so that the node only gets its model.

        Raises:
            RunMismatch: This node has other settings, computes another step, or comes second to a job for one.
        """
        self._on_leader = on_leader
        self._data = data
        # A later stage begins in the middle of the script, whose state then depends on when a node has joined.
        is_compared = self._is_first_stage
        self._is_first_stage = False
        self._is_open = not is_over
        if is_over:
            if is_compared and isinstance(reason := data.look_up(data.edition + ALONE), str):
                on_leader(lambda _: logger.warning("GradientMail: %s %s", _ONLY_MODEL, reason[:_MAX_REASON_CHARACTERS]))
            return
        job_batch = data.shape.batch if data.shape else 0
        self._proof = StepProof(on_leader, trial, job_batch) if trial is not None and is_compared else None
        process = on_leader(lambda job: job.newcomers.process)
        own = {"process": process, "has_trial": self._proof is not None, **settings}
        founder = data.agree(data.edition + FOUNDER, own)
        founder = founder if isinstance(founder, dict) else {}
        self._founder = str(founder.get("process"))
        self._owes_trial = founder.get("has_trial") is True
        is_founder = self._founder == process
        if is_founder and data.edition and on_leader(lambda job: job.call(lambda: job.newcomers.has_elder(""))):
            self._founder = ""  # machines of an earlier edition still train

        if not is_founder:
            self._look_up_reason()
        if self._reason:
            self._hold_place()
        elif not is_founder and is_compared and not data.allows_differences:
            _check_settings(own, founder)
        is_successor = not is_founder and (self._has_elder() or data.look_up(data.edition + TRIAL))
        if self._owes_trial and (is_successor or self._has_company()):
            self._make_trial(waits=not is_founder)
        elif self._proof is not None and self._proof.has_other_batches:
            self._check_pieces(self._proof, self._proof.compare_with_halves())

    def meet_others(self) -> None:
        """Between two steps of a node that has met another one, make the trial step that this one waits for."""
        if self._owes_trial and self._has_company():
            self._make_trial(waits=False)
        elif not self._has_met_others and not self._has_company():
            self.tell_reason_of_others()
        self._has_met_others = True
        if self._reason and self._is_open:
            self._leave_to_elder()

    def tell_reason_of_others(self) -> None:
        """If this node has trained alone, tell why another one has left the job to it, before they could meet."""
        if self._is_open and not self._reason and not self._data.has_jumped:
            self._look_up_reason()
            self._tell_reason()

    def close(self) -> None:
        """At the job's end, stop checking, and drop the references to the trainer."""
        self._proof = None
        self._is_open = False
        self._owes_trial = False

    def keep_alone(self, reason: str) -> None:
        """Let only one machine train from now on. ``reason`` says why, and what to change, in whole sentences.

        Before :meth:`open`, this only notes the reason. An empty one changes nothing.

        Raises:
            RunMismatch: Another machine is that one.
        """
        if reason and not self._reason:
            self._reason = reason
            if self._is_open:
                self._hold_place()

    def _hold_place(self) -> None:
        """Store the reason to train alone, and tell the user. Raises unless this node is the one that trains."""
        self._data.agree(self._data.edition + ALONE, self._reason)
        self._leave_to_elder()
        self._tell_reason()

    def _tell_reason(self) -> None:
        if self._reason:
            self._on_leader(lambda _: logger.warning("GradientMail: One machine trains this job. %s", self._reason))

    def _look_up_reason(self) -> None:
        """Take over the reason to train alone that another node has stored, if there is one."""
        if (
            isinstance(stored := self._data.look_up(self._data.edition + ALONE), str)
            and not self._data.allows_differences
        ):
            self._reason = self._reason or stored[:_MAX_REASON_CHARACTERS]

    def _leave_to_elder(self) -> None:
        """Raise :class:`RunMismatch` if another node was there first. A launcher takes this one for spare."""
        if self._has_elder() or self._on_leader(lambda job: not read_lead().is_own and job.call(job.has_others)):
            report(is_released=True)
            raise RunMismatch("Another machine trains this job, and only one can.", self._reason)

    def _has_elder(self) -> bool:
        return self._on_leader(lambda job: job.call(lambda: job.newcomers.has_elder(self._founder)))

    def _has_company(self) -> bool:
        return self._on_leader(lambda job: job.call(job.has_others))

    def _make_trial(self, *, waits: bool) -> None:
        """Make the trial step, and compare its result with the job's. If there is none, it becomes the job's.

        Args:
            waits: Whether to wait for the result of a node that was there before.
        """
        self._owes_trial = False
        proof = None if self._reason else self._proof
        own = proof.measure() if proof is not None else None
        if own is not None:
            self.has_tried = True
            if own.obstacle:
                self.keep_alone(own.obstacle)
                own = None
        if waits:
            self._on_leader(lambda job: job.wait_for_elders(self._data.edition + TRIAL, self._founder))
            self._look_up_reason()
            if self._reason:
                self._leave_to_elder()

        stored = self._data.look_up(self._data.edition + TRIAL)
        if stored is None:
            own = proof.add_noise(own) if proof is not None and own is not None else None
            stored = self._data.agree(self._data.edition + TRIAL, {} if own is None else asdict(own))
        first = StepResult.parse(stored)
        if proof is None or own is None or self._data.allows_differences:
            return
        gap = None if first is None or first == own else proof.compare(own, first)
        if proof.has_other_batches:
            is_against_whole = gap is not None and first is not None and first.pieces == 1
            shows_pieces = is_against_whole and gap is not None and not gap.is_real
            self._check_pieces(proof, gap if shows_pieces else proof.compare_with_halves())
        if gap is not None and gap.is_real:
            raise _refuse_step(gap, has_other_batches=proof.has_other_batches)

    def _check_pieces(self, proof: StepProof, gap: Gap | None) -> None:
        """Raise :class:`RunMismatch` if the ``gap`` between a batch and its pieces is real."""
        if gap is not None and gap.is_real and not self._data.allows_differences:
            raise RunMismatch(
                "This machine has other batches than the job, and the samples of a batch affect each other: the "
                f"results for a batch and for its two halves {gap}.",
                "Use a machine with the first one's number of GPUs and enough memory. Or give the script a smaller "
                "batch on all machines.",
            )
        if gap is not None:
            proof.trust_pieces()


def describe_settings(
    adapter: object, profile: TrainerProfile | None, *, is_resumed: bool, compares_data: bool
) -> dict[str, Any]:
    """Return the settings of a training that must be equal on all machines, as plain values.

    Args:
        adapter: The model's adapter, whose description has the trainer's settings.
        compares_data: False if each machine may have its own validation data.
    """
    description = getattr(adapter, "description", None)
    training = dict(getattr(description, "training", {}))
    if profile is not None:  # the same rule has several classes, such as a fused one
        training |= {name: value for name, value in profile.optimizer.items() if name != "kind"}
    if (trial := _find_optuna_trial()) is not None:
        training["Optuna's trial"] = {name: repr(value) for name, value in trial.params.items()}
    left_out = _LENGTHS if compares_data else (*_LENGTHS, "held_out")
    compared = {name: value for name, value in training.items() if name not in left_out}
    is_mlx = getattr(description, "is_mlx", False)
    return {"is_mlx": is_mlx, "is_resumed": is_resumed, "settings": json.loads(json.dumps(compared))}


def _find_optuna_trial() -> Any:
    """Return the trial of the Optuna study that has called this training; None if there is none."""
    trial_class = getattr(sys.modules.get("optuna"), "Trial", None)
    frame = inspect.currentframe() if trial_class else None
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith("optuna.") and "trial" in frame.f_locals:
            return frame.f_locals["trial"]
        frame = frame.f_back
    return None


def _check_settings(own: Mapping[str, Any], founder: Mapping[str, Any]) -> None:
    """Raise :class:`RunMismatch` if two machines of one framework have different settings."""
    settings = own["settings"]
    if own["is_resumed"] or founder.get("is_resumed"):
        settings = {name: value for name, value in settings.items() if name in _LASTING}
    differences = dict(compare_fields("", settings, founder.get("settings", {})))
    if differences and own["is_mlx"] == founder.get("is_mlx"):
        is_held_out = any(path.startswith("held_out") for path in differences)
        remedy = "Split the validation data with a fixed seed." if is_held_out else "Use the same on every machine."
        raise RunMismatch(
            f"This machine's settings differ from the job's: {'; '.join(list(differences.values())[:3])}.",
            f"{advise_on_search() or remedy} If you mean the difference, set {JOIN_ANYWAY}=1.",
        )


def _refuse_step(gap: Gap, *, has_other_batches: bool) -> RunMismatch:
    """Return the error for a machine whose trial step differs from the job's."""
    remedy = "Look for a value, file, version or unseeded draw that differs here, and changes the loss or the batches."
    if has_other_batches:
        remedy += " Its other batch size or its lack of memory may be the cause, too."
    return RunMismatch(
        f"This machine computes another step than the job: for equal weights and samples, loss and gradient {gap}.",
        f"{advise_on_search() or remedy} If you mean the difference, set {JOIN_ANYWAY}=1.",
    )
