"""The range of the values that ``gradientmail plan`` simulates. Others are typos, and could take it hours."""

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.records import MAX_PARTICIPANTS
from gradientmail_core.sim.settings_search import PlanRequest
from gradientmail_core.units import SECONDS_PER_DAY

MAX_PLANNED_PARAMETERS = 100 * 10**9
"""Every machine holds the whole model and its optimizer: more than a terabyte at this size."""
MAX_PLANNED_STEPS = 10**9


def check_request(request: PlanRequest) -> None:
    """Raise :class:`ConfigurationError` for the first value that is out of range."""
    ranges = (
        ("--parameters", request.parameters, 1, MAX_PLANNED_PARAMETERS, ""),
        ("--nodes", request.nodes, 2, MAX_PARTICIPANTS, ""),
        ("--steps", request.steps, 1, MAX_PLANNED_STEPS, ""),
        ("--tokens", request.tokens, 1, 10**9, ""),
        ("--step-seconds", request.step_seconds, 0.001, 3600, " s"),
        ("--bandwidth", request.bandwidth * 8 / 1e6, 0.1, 10**6, " Mbit/s"),
        ("--latency", request.latency, 0.0001, 10, " s"),
        ("--write-latency", request.write_latency, 0.0001, 10, " s"),
        ("--mtbf", request.mtbf, 10, 3650 * SECONDS_PER_DAY, " s"),
        ("--down", request.down, 0, 30 * SECONDS_PER_DAY, " s"),
        ("--max-cost", request.max_cost, 0.01, 10**6, " dollars a day"),
        ("--eval-seconds", request.eval_seconds, 0, SECONDS_PER_DAY, " s"),
    )
    for option, value, least, most, unit in ranges:
        if value is not None and not least <= value <= most:
            raise ConfigurationError(
                f"{option} is {value:,.15g}{unit}, and a plan covers {least:,} to {most:,}{unit}.",
                "Check the number and its unit.",
            )
    if bool(request.eval_every) != bool(request.eval_seconds):
        raise ConfigurationError(
            "Evaluations need both an interval and a duration.",
            "Give both, as in --eval-every 500 --eval-seconds 2min.",
        )
