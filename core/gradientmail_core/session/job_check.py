"""Checks a job when a node leaves it without an error."""

from gradientmail_core.clock import DeadlineExceeded
from gradientmail_core.diloco.step_trials import describe_steps
from gradientmail_core.errors import MailboxError
from gradientmail_core.events import logger
from gradientmail_core.job.ending import Ending, describe_endings, digest_weights, is_sound, read_endings
from gradientmail_core.job.verdict import TIMEOUT_SECONDS
from gradientmail_core.protocol.strict_json import canonical_json
from gradientmail_core.session.session_job import SessionJob
from gradientmail_core.session.training_thread import Waiting
from gradientmail_core.session.wiring import Parts

BAR = "!" * 100


def check_job(parts: Parts, job: SessionJob, waiting: Waiting) -> str:
    """Store how this node has ended, and return that for its summary. Warn if the script has no final model."""
    host, share = parts.host, job.share
    if not share.is_open or job.has_next_stage:
        return ""
    if not job.timer.is_over:
        others = {*waiting.loop.call(parts.engine.run_view.nodes.live_trainers)} - {host.node}
        if not others:
            logger.warning(
                f"{BAR}\nGradientMail: THE JOB IS NOT FINISHED, and no other machine trains. The model that your "
                f"script has now contains\n{len(share.done):,} of the job's {share.job.steps:,} steps. To finish it, "
                f"run the same command again.\n{BAR}"
            )
        return ""
    step, evaluations = share.job.steps if share.stop_step is None else share.stop_step, job.evaluations
    left_out = {*evaluations.plan.between(share.evaluated_before, step)} - evaluations.decisions.results.keys()
    weights, precision = digest_weights(job.model.read_final())
    own = Ending(host.node, step, weights, precision, len(evaluations.decisions.curve), len(left_out))

    async def exchange() -> list[Ending]:
        await host.mailbox.put(own.key, canonical_json(own))
        await job.numbers.store()
        return await read_endings(host.mailbox, step)

    try:
        endings = waiting.loop.run(host.clock.within(TIMEOUT_SECONDS, exchange())) or [own]
    except (DeadlineExceeded, MailboxError):
        endings = [own]
    job.finishers = {one.node for one in endings}
    if not is_sound(endings):
        logger.warning(f"{BAR}\nGradientMail: {describe_endings(endings)}\n{BAR}")
    state = f"All {step:,} steps are merged" if share.stop_step is None else f"The job stopped early at step {step:,}"
    if skipped := share.skipped:
        state += f", except for {describe_steps(skipped)}, which gave NaN"
    return " ".join(filter(None, (f"{state}.", describe_endings(endings), job.describe_harm()))).rstrip(". ")
