"""Lets one node make each evaluation of a job, and hands the results to all nodes in the same order.

Each script then decides for itself, and all come to the same best model, learning rate and stop.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from gradientmail_core.events import EvaluationTakenOver, JobStopped
from gradientmail_core.job import evaluation_plan
from gradientmail_core.job.claims import JobClaims
from gradientmail_core.job.evaluation_plan import (
    BEFORE_START,
    HEAD_START_SECONDS,
    HEAD_START_SHARE,
    MAX_BACKLOG,
    EvaluationPlan,
)
from gradientmail_core.job.saving import Saving
from gradientmail_core.job.script_weights import ScriptWeights
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.protocol.create_once import Created, create_once
from gradientmail_core.protocol.decision_log import (
    Claim,
    Decisions,
    Entry,
    Result,
    Stop,
    decision_key,
    encode_entry,
    find_best,
    read_decisions,
)
from gradientmail_core.protocol.kept_records import KeptModel
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.utils.clock import DeadlineExceeded
from gradientmail_core.utils.polling import JOB_SHARE, PAID, PAUSED, Polling


class ScoredAverages:
    """Uploads and loads the best weights that a script swapped in to evaluate them, such as a moving average.

    No merge contains these weights, so other nodes can't get them otherwise. They are uploaded in the background, one
    set at a time. All methods run on the engine thread.
    """

    def __init__(
        self,
        run_view: RunView,
        get_decisions: Callable[[], Decisions],
        start_task: Callable[[Coroutine[object, object, None]], object],
    ) -> None:
        self._nodes = run_view.nodes
        self._host = run_view.host
        self._get_decisions = get_decisions
        self._start_task = start_task
        self._to_upload: dict[int, FlatArray] = {}
        self._deleted: set[int] = set()
        self._lock = asyncio.Lock()

    def keep(self, step: int, values: FlatArray) -> None:
        """Start uploading the weights evaluated after ``step``, if that result is this node's and among the best.

        Weights that still wait for their upload are dropped if they are no longer among the best.
        """
        best = find_best(self._get_decisions().curve)
        own_best_steps = {result.step for result in best if result.node == self._host.node}
        candidates = self._to_upload | {step: values}
        self._to_upload = {at_step: weights for at_step, weights in candidates.items() if at_step in own_best_steps}
        self._start_task(self.flush())

    async def flush(self) -> None:
        """Upload all waiting weights, and delete the stored ones that they displace from the best."""
        async with self._lock:
            while self._to_upload:
                step, values = self._to_upload.popitem()
                await self._open(step).offer(values)
                curve = self._get_decisions().curve
                displaced = {result.step for result in curve} - {result.step for result in find_best(curve)}
                for old_step in displaced - self._deleted:
                    self._deleted.add(old_step)
                    await self._open(old_step).delete()

    async def load(self, result: Result, size: int) -> FlatArray | Rejected:
        """Download the swapped-in weights that got ``result``, or return why that failed.

        It waits while the result's node is still uploading them. ``size`` is the number of values in the model.
        """

        def may_come() -> bool:
            """Return whether the upload can still be expected: the result is among the best, and its node is up."""
            is_best = result.step in (best.step for best in find_best(self._get_decisions().curve))
            return is_best and result.node in self._nodes.present_nodes() - self._nodes.silent - {self._host.node}

        stored = self._open(result.step)
        await stored.wait(may_come)
        loaded = await stored.load(lambda _: size)
        if isinstance(loaded, Rejected):
            return loaded
        _, values = loaded
        return values

    def _open(self, step: int) -> ScriptWeights:
        """Return access to the place in the mailbox for the weights that were evaluated after ``step``."""
        return ScriptWeights(self._host, f"scored-{step}")


class Held(Protocol):
    """A merged model that is kept in the store for an evaluation: its record, and the parameters of each fragment."""

    @property
    def model(self) -> KeptModel: ...

    @property
    def parameters(self) -> list[FlatArray]: ...


class Models(Protocol):
    """The interface through which evaluations keep merged models in the store, load them and free them."""

    saving: Saving

    async def hold(self, step: int) -> Held | Rejected:
        """Keep the newest merged model for the evaluation after ``step``. Return it, or the reason why that failed."""

    async def load(self, id: int) -> list[FlatArray] | Rejected:
        """Return the parameters of each fragment of the kept model with this ``id``, or why they can't be loaded."""

    async def release(self, through_step: int, best: Sequence[int] = ()) -> None:
        """Free the models kept for evaluations up to ``through_step``, except for those whose ids are in ``best``."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """A process's attempt at an evaluation that has no result yet. Other nodes use it to time a takeover.

    Attributes:
        incarnation: The id of the process that has claimed the evaluation.
        seen_at: When this node first saw that claim, on its own clock.
        number: Which attempt at this evaluation it is, from 1, as far as this node has seen.
    """

    incarnation: str
    seen_at: float
    number: int


class JobEvaluations:
    """Coordinates a job's evaluations for one node: which node makes each, and when the script gets the results.

    Claims, results and an early stop are entries in one log in the mailbox, so all nodes see them in the same order. A
    node that has ``claimed`` an evaluation calls :meth:`fetch_model`, evaluates, and calls :meth:`publish`. Every node
    passes each :attr:`next_result` to its script, and then calls :meth:`decide`.

    The node creates one for each job. Coroutines run on the engine thread, and ``start_task`` runs background work
    there.
    """

    def __init__(
        self,
        run: str,
        run_view: RunView,
        claims: JobClaims,
        models: Models,
        start_task: Callable[[Coroutine[object, object, None]], object],
    ) -> None:
        self._run = run
        self._run_view = run_view
        self._host = run_view.host
        self._claims = claims
        self.models = models
        self._start_task = start_task
        self.plan = EvaluationPlan()
        """The steps after which the script evaluates."""
        self.decisions = Decisions()
        """The claims, results and stop that this node has read from the log."""
        self.averages = ScoredAverages(run_view, lambda: self.decisions, start_task)
        run_view.list_evaluations = lambda after, until: self.plan.between(after, until)
        self.claimed: Claim | None = None
        """The evaluation that this node is making."""
        self.decided_step = BEFORE_START
        """The script has the results up to this step."""
        self.has_company = False
        """Whether this node has ever met another one that trains."""

        self._steps = 0
        """The length of the job."""
        self._known_results = 0
        """How many results there were when this node joined."""
        self._attempts: dict[int, Attempt] = {}
        """By step, the current attempt at each evaluation that has no result yet."""
        self._due_since = BEFORE_START, 0.0
        """The step of the evaluation that is due, and when this node noticed that. It times the head start."""
        self._merged_since = (BEFORE_START, BEFORE_START), 0.0
        """The last ``(step, merged)`` given to :meth:`take_part`, and since when it is unchanged."""
        self._download: tuple[int, asyncio.Future[list[FlatArray] | Rejected]] | None = None
        """The step of the result whose model is being downloaded, and that download."""

        self._is_slow = False
        """Whether another node is much faster. It is remembered for the job's end, when no speeds are listed."""
        self._needs_earlier_results = False
        """Whether the script can only evaluate when it has all earlier results, so evaluations can't overlap."""
        self._is_made_by_all = False
        """Whether every node makes each evaluation. The models then stay longer, for slower nodes."""

        self._news = asyncio.Event()
        """Set when the log has grown, so that the background reader chooses its pause again."""
        self._append_lock = asyncio.Lock()

    async def open(self, steps: int) -> None:
        """Read the evaluation log of a job with ``steps`` steps, and keep reading it in the background.

        Until the caller sets a ``plan`` and lowers ``decided_step``, the node gets no results and only follows a stop.
        """
        self._steps = steps
        self.decided_step = steps
        await self.refresh()
        self._known_results = len(self.decisions.results)
        self._start_task(self._keep_reading())

    @property
    def is_alone(self) -> bool:
        """Whether this node has never met another one that trains. Its trainer then evaluates as without a run."""
        nodes = self._run_view.nodes
        if not self.has_company and nodes.has_met_others and {*nodes.live_trainers()} - {self._host.node}:
            self.has_company = True
        return not self.has_company

    @property
    def merges_rarely(self) -> bool:
        """Whether no other node takes part in the merges now. A lone node merges rarely."""
        return self._run_view.nodes.is_alone

    @property
    def undecided(self) -> list[int]:
        """The steps of the evaluations that some node has claimed, and whose results the script hasn't received yet."""
        return [step for step in self.decisions.claims if step > self.decided_step]

    @property
    def next_result(self) -> Result | None:
        """The result that the script has to receive next; None if none is outstanding, or it hasn't arrived yet."""
        undecided = self.undecided
        return self.decisions.results.get(undecided[0]) if undecided else None

    @property
    def best(self) -> list[Result]:
        """The best of the results that the script has received, by its monitored metrics. The best comes first."""
        return find_best([result for result in self.decisions.curve if result.step <= self.decided_step])

    @property
    def seconds(self) -> float:
        """The total duration of the evaluations that any node has finished since this node joined."""
        return sum(result.seconds for result in list(self.decisions.results.values())[self._known_results :])

    def find_ready(self, reached: int) -> Result | None:
        """Return the next result if the script can receive it now; otherwise None.

        Its step must be at most ``reached``. If the script will save the result's model, this starts the download, and
        a node that has begun to train gets None until the download is complete. So it trains on meanwhile.
        """
        result = self.next_result
        if result is None or result.step > reached:
            return None
        if self.is_saved(result) and self._claims.trained and not self._start_download(result).done():
            return None
        return result

    def is_saved(self, result: Result) -> bool:
        """Return whether the script will save this result's model: it saves its best ones, and this is among them."""
        return self.plan.saves_best and result.step in (best.step for best in find_best(self.decisions.curve))

    async def load_scored(self, result: Result) -> list[FlatArray] | Rejected:
        """Return the parameters of the merged model that got this result, or why they can't be loaded."""
        parameters = await self._start_download(result)
        self._download = None
        return parameters

    def _start_download(self, result: Result) -> "asyncio.Future[list[FlatArray] | Rejected]":
        """Start downloading the merged model that got ``result``, unless that has begun, and return the download."""

        async def load() -> list[FlatArray] | Rejected:
            return Rejected("not kept") if result.model is None else await self.models.load(result.model)

        if self._download is None or self._download[0] != result.step:
            self._download = result.step, asyncio.create_task(load())
        return self._download[1]

    def find_unclaimed(self, until: int) -> Sequence[int]:
        """Return the steps up to ``until`` of the planned evaluations after the last claimed one; none after a stop."""
        after = max(self.decisions.last_step, self.decided_step)
        return self.plan.between(after, until) if self.decisions.stop is None else ()

    def is_pending(self, until: int) -> bool:
        """Return whether the script has yet to receive a result for a step up to ``until``, claimed or only planned."""
        return any(step <= until for step in self.undecided) or bool(self.find_unclaimed(until))

    # -- evaluating ----------------------------------------------------------------------------------------

    async def claim_due(self, merged: int, until: int, reached: int, *, is_waiting: bool = False) -> bool:
        """Try to claim an evaluation that is due or was abandoned, and return whether this node holds a claim.

        Nothing is claimed while a result is ready for the script.

        Args:
            merged: How many steps are merged into this node's model.
            until: The last step for which a new evaluation may be claimed.
            reached: The step that the trainer has reached. No later evaluation is claimed or taken over.
            is_waiting: Whether the node waits for the result. It then doesn't insist on a newer model than the last
                evaluation had.
        """
        while self.claimed is None and self.find_ready(reached) is None:
            needed = (claim for claim in self.decisions.open_claims if claim.step > self.decided_step)
            abandoned = next(filter(self._is_abandoned, needed), None)
            step = abandoned.step if abandoned else self._choose_step(merged, until, is_waiting=is_waiting)
            if step is None or step > reached:
                break
            if self._needs_earlier_results and step > min(self.undecided, default=step):
                break

            if not await self.claim(step, merged):
                continue  # another node has appended to the log, which may change what is due
            if abandoned is not None and abandoned.incarnation != self._host.incarnation:
                self._host.emit(EvaluationTakenOver(abandoned.node, step))
        return self.claimed is not None

    async def claim(self, step: int, merged: int) -> bool:
        """Try once to claim the evaluation after ``step``. Set ``claimed``, and return whether that succeeded.

        Args:
            merged: How many steps are merged into this node's model.
        """
        # A takeover uses the earlier claim's model. With a newer one, later evaluations would seem to get worse.
        claims = self.decisions.claims.values()
        model = next((other.model for other in claims if other.step >= step and other.model is not None), None)
        claim = Claim(step, self._host.node, self._host.incarnation, merged, model)
        has_won = self.decisions.accepts(claim) and await self._try_append(claim)
        self.claimed = claim if has_won else None
        return self.claimed is not None

    async def take_part(self, step: int, merged: int, slack: int) -> bool:
        """Try to agree on the merged model that every node evaluates after ``step``. Call it until it returns True.

        The first node whose model is recent enough chooses its own, and the others use that one.

        Args:
            merged: How many steps are merged into this node's model.
            slack: How many steps up to ``step`` the chosen model may lack. If merges stop coming, any model will do.

        Returns:
            Whether the node can evaluate now. ``claimed`` is then set for :meth:`fetch_model`.
        """
        self._is_made_by_all = True
        now = self._host.clock.now()
        if self._merged_since[0] != (step, merged):
            self._merged_since = (step, merged), now

        own_claim = Claim(step, self._host.node, self._host.incarnation, merged)
        stored_claim = self.decisions.claims.get(step)
        if stored_claim is not None and stored_claim.model is not None:  # the model is chosen
            self.claimed = replace(own_claim, model=stored_claim.model)
        elif not self.decisions.accepts(own_claim):  # the log is past this step, so the node uses its newest model
            self.claimed = own_claim
        elif stored_claim is None or self._is_abandoned(stored_claim):
            patience = evaluation_plan.QUIET_STEPS * self._claims.step_seconds + PAID.floor
            quiet_seconds = now - self._merged_since[1]
            if merged + slack >= step or quiet_seconds >= patience:
                await self.claim(step, merged)
        return self.claimed is not None

    async def fetch_model(self) -> list[FlatArray] | None:
        """Return the parameters to use for the ``claimed`` evaluation; None if no merged model can be had.

        They are those of the model that the claim names. Without one, or if it can't be loaded, the newest merged model
        is kept in the store, and the claim is repeated with its id.
        """
        claim = self.claimed
        assert claim is not None, "a claim comes first"
        if claim.model is not None:
            parameters = await self.models.load(claim.model)
            if not isinstance(parameters, Rejected):
                return parameters

        held = await self.models.hold(claim.step)
        if isinstance(held, Rejected):
            self.claimed = replace(claim, model=None)
            return None
        self.claimed = replace(claim, model=held.model.id, merged=held.model.merged)
        self._start_task(self._append(self.claimed))
        return held.parameters

    async def publish(self, result: Result, *, is_of_model: bool = True) -> None:
        """Append the result of the ``claimed`` evaluation to the log, unless another node was first, and end the claim.

        Args:
            is_of_model: False if the script has evaluated other weights than the merged model's, such as its moving
                average. The result then names no model.
        """
        claim = self.claimed
        self.claimed = None
        assert claim is not None, "a claim comes first"
        await self._append(replace(result, node=claim.node, model=claim.model if is_of_model else None))

    def postpone(self) -> None:
        """Put off the ``claimed`` evaluation. From now on, claim one only if the script has all earlier results."""
        self.claimed = None
        self._needs_earlier_results = True

    def _choose_step(self, merged: int, until: int, *, is_waiting: bool) -> int | None:
        """Return the step of the new evaluation that this node should claim now; None if it should claim none.

        Unless many are due, each needs a newer merged model than the one before. Better-suited nodes get a head start.

        Args:
            merged: How many steps are merged into this node's model.
            until: The last step to consider.
            is_waiting: Whether the node waits for the result, and so doesn't insist on a newer model.
        """
        last = self.decisions.claims.get(self.decisions.last_step)
        is_last_model_unknown = last is not None and last.model is None and last.step not in self.decisions.results
        lacks_newer_model = is_last_model_unknown or (last is not None and merged <= last.merged < self._steps)
        due = self.find_unclaimed(until)
        if not due or (lacks_newer_model and not is_waiting and len(due) <= MAX_BACKLOG):
            return None

        step = due[0]
        now = self._host.clock.now()
        if self._due_since[0] != step:
            self._due_since = step, now
        interval = step - (last.step if last else 0)
        is_urgent = merged - step >= HEAD_START_SHARE * interval
        is_head_start_over = now >= self._due_since[1] + HEAD_START_SECONDS
        return step if self._is_best_suited() or is_urgent or is_head_start_over else None

    def _is_best_suited(self) -> bool:
        """Return whether this node is a first choice to evaluate: not slow, and resting unless no node is idle."""
        capacity = self._claims.find_capacity()
        evaluating = {claim.node for claim in self.decisions.open_claims}
        if capacity.others:  # at the job's end, no node holds steps
            self._is_slow = evaluation_plan.is_slow(capacity.own, capacity.others)
        has_idle_node = evaluation_plan.has_idle_node([capacity.own, *capacity.others], evaluating)
        return not self._is_slow and (capacity.own.is_resting or not has_idle_node)

    def _is_abandoned(self, claim: Claim) -> bool:
        """Return whether this node may take over a claimed evaluation that has no result yet.

        It may if the claim's process is gone or silent, if the evaluation takes far too long, or if the claim has this
        node's own name, as after a restart.
        """
        nodes = self._run_view.nodes
        attempt = self._attempts[claim.step]
        timeouts = self._host.timeouts
        heartbeat = nodes.known.heartbeats.get(claim.node)
        waited = self._host.clock.now() - attempt.seen_at
        is_known = heartbeat is not None and heartbeat.incarnation == claim.incarnation
        is_up = nodes.may_be_alive(claim.node, attempt.seen_at) if is_known else waited < timeouts.lease
        is_down = not is_up or claim.node in nodes.silent
        # Nodes that wrongly take each other for gone mustn't take turns without end.
        min_wait = (attempt.number - 1) * timeouts.heartbeat_interval
        is_gone = is_down and waited >= min_wait

        durations = [result.seconds for result in self.decisions.results.values()]
        is_overdue = waited >= evaluation_plan.choose_patience(durations, attempt.number, timeouts)
        return claim.node == self._host.node or is_gone or is_overdue

    # -- deciding ------------------------------------------------------------------------------------------

    async def decide(self, step: int, *, stops: bool) -> None:
        """Record that the script has received the result for ``step``.

        If this node made that evaluation, it then frees the models that are no longer needed, in the background.

        Args:
            stops: Whether the script stops in response. The job then ends after ``step`` for all nodes.
        """
        if stops:
            await self.stop(step)
        self.decided_step = max(step, self.decided_step)
        self._download = None
        result = self.decisions.results.get(step)
        if result is not None and self.decisions.claims[step].model is not None and result.node == self._host.node:
            self._start_task(self.release_models())

    async def stop(self, step: int) -> None:
        """End the job after ``step`` for all nodes, unless that is its last step or it is stopped already."""
        if step < self._steps:
            await self._append(Stop(step, self._host.node))

    async def release_models(self) -> None:
        """Free the models that the store keeps for evaluations whose results the script has received.

        The best models stay, and so does the last one, because a stop may still name it. If every node evaluates, the
        last few stay while other nodes are up.
        """
        decided = [result for result in self.decisions.curve if result.step <= self.decided_step]
        is_over = self.decisions.stop is not None and not self.undecided
        others_need_models = self._is_made_by_all and bool(self._run_view.nodes.present_nodes() - {self._host.node})
        freed = decided[: -evaluation_plan.KEPT_FOR_OTHERS] if others_need_models else decided
        staying = [result.model for result in (*self.best, *decided[-1:]) if result.model is not None]
        if all(claim.model is None for claim in self.decisions.claims.values()):
            return
        if is_over and not others_need_models:
            through_step = self._steps
        else:
            through_step = max((result.step for result in freed), default=0)
        await self.models.release(through_step, list(dict.fromkeys(staying)))

    # -- the log -------------------------------------------------------------------------------------------

    async def refresh(self) -> None:
        """Read new claims, results and a stop from the log in the mailbox into ``decisions``."""
        mailbox = self._host.mailbox
        report = self._run_view.report_ignored
        self._adopt(await read_decisions(mailbox, self._run, self.decisions, steps=self._steps, report=report))

    async def _keep_reading(self) -> None:
        """Poll the log until the task is cancelled. Whenever the log grows, the pause before the next read restarts."""
        while True:
            self._news.clear()
            with contextlib.suppress(DeadlineExceeded):
                await self._host.clock.within(self._choose_pause(), self._news.wait())
            if not self._news.is_set():
                await self.refresh()

    def _choose_pause(self) -> float:
        """Return the seconds until the next read of the log, at most a heartbeat interval.

        Pauses are shortest just after another node has claimed an evaluation, and when its result is expected.
        """
        host = self._host
        last_result = next(iter(self.decisions.curve[-1:]), None)
        polling = Polling(JOB_SHARE, PAUSED.floor if host.has_free_requests else PAID.floor)
        others = (attempt for attempt in self._attempts.values() if attempt.incarnation != host.incarnation)
        since_claims = [host.clock.now() - attempt.seen_at for attempt in others]
        from_expected_ends = [abs(last_result.seconds - waited) for waited in since_claims if last_result is not None]
        return min([host.timeouts.heartbeat_interval, *map(polling.pause, since_claims + from_expected_ends)])

    async def _append(self, entry: Entry) -> None:
        """Append ``entry`` to the log. After a lost race, retry unless the newer entries make it invalid."""
        async with self._append_lock:
            while self.decisions.accepts(entry) and not await self._try_append(entry):
                pass

    async def _try_append(self, entry: Entry) -> bool:
        """Try once to append ``entry`` to the log. If another node was first, read the log and return False."""
        host = self._host
        known = self.decisions
        outcome = await create_once(
            host.mailbox, host.clock, decision_key(known.length), encode_entry(entry, self._run)
        )
        if isinstance(outcome, Created):
            self._adopt(known.add(entry))
        else:
            await self.refresh()
        return isinstance(outcome, Created)

    def _adopt(self, decisions: Decisions) -> None:
        """Replace ``decisions`` with a longer reading of the log, and note new attempts at evaluations.

        It emits ``JobStopped`` if the stop is new. A reading that isn't longer is ignored.
        """
        if decisions.length <= self.decisions.length:
            return
        if decisions.stop is not None and self.decisions.stop is None:
            self._host.emit(JobStopped(decisions.stop.step, self._steps))
        earlier = self._attempts
        self._attempts = {}
        self.decisions = decisions
        for claim in decisions.open_claims:
            attempt = earlier.get(claim.step, Attempt("", 0.0, 0))
            if attempt.incarnation != claim.incarnation:
                attempt = Attempt(claim.incarnation, self._host.clock.now(), attempt.number + 1)
            self._attempts[claim.step] = attempt
        self._news.set()
