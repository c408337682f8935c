"""The job and the link for both libraries, modeled on the study of Pythia-14M by the peer, gradientmail 0.0.2."""

from dataclasses import asdict, replace
from typing import Final

from benchmarks.finetune.link import R2
from benchmarks.finetune.rows import Method, Trial
from benchmarks.finetune.tasks import TASKS, Task
from benchmarks.peers.pretraining.rows import Case
from tests.simulator.store import NetworkConditions

STEPS: Final = 800  # a fifth of the study's, so that a training takes about a minute
PARAMETERS: Final = 14_100_000
STEP_SECONDS: Final = 7.08  # one machine of the study took 7 h 52 min for 4,000 steps
BITS_PER_SECOND: Final = 100e6  # its machines uploaded at 6 to 216 Mbit/s
LINK: Final = NetworkConditions(R2.read, BITS_PER_SECOND / 8, ordered=True, write_latency=R2.write)


class StudyTask(Task):
    """A task whose steps and transfers take as long as those of the study."""

    @property
    def step_seconds(self) -> float:
        return STEP_SECONDS

    @property
    def parameters(self) -> int:
        return PARAMETERS


_LETTERS: Final = StudyTask(**asdict(TASKS["scratch-letters"]))
RECIPES: Final = {
    # The study trains the first 3 % of Pythia's schedule, in which the rate hardly decays.
    "study": replace(_LETTERS, batch=16, rate=1e-3, warmup=1430 / 4000, decay="none"),
    # On one machine, half and twice this rate are worse.
    "tuned": replace(_LETTERS, batch=16, rate=1e-2, warmup=0.05, decay="cosine"),
}


def make_trial(case: Case, method: Method) -> Trial:
    """Convert a case to a ``Trial`` of ``benchmarks/finetune``."""
    steps_per_bit = PARAMETERS / BITS_PER_SECOND / STEP_SECONDS
    return Trial(case.recipe, method, STEPS, RECIPES[case.recipe].rate, case.seed, case.nodes, steps_per_bit)
