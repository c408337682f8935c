"""``gradientmail plan``: whether training on several machines is worth it for a model, and what it costs."""

import asyncio
import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final

from cyclopts import Parameter
from rich.table import Table

from gradientmail_core.algorithms.schedule import LONGEST_INTERVAL
from gradientmail_core.cli.console import console, write_json
from gradientmail_core.cli.model_size import find_model_size
from gradientmail_core.cli.parameters import Bandwidth, Count, Duration, JsonFile, Positive, convert_with, quantity
from gradientmail_core.cli.quantities import format_bytes, format_count
from gradientmail_core.clock import SystemClock
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox import open_mailbox
from gradientmail_core.mailbox.diagnosis import Check, run_checks
from gradientmail_core.mailbox.prices import BY_NAME, Prices, find_prices
from gradientmail_core.mailbox.store_checks import LATENCY, THROUGHPUT, check_latency, check_throughput
from gradientmail_core.sim.planning import (
    CHOSEN,
    INTERVAL_TOLERANCE,
    LEAST_USEFUL_SHARE,
    MAX_SIMULATED_NODES,
    Estimate,
    PlanRequest,
    estimate_speedup,
    make_code,
    recommend,
    search_settings,
    simulate_default,
)
from gradientmail_core.units import parse_budget, parse_count

SMALLEST_MODEL: Final = 1000
BAR_WIDTH: Final = 10
CONNECTION_CHECKS: Final = (Check(LATENCY, check_latency), Check(THROUGHPUT, check_throughput))
MEASURED_BYTES: Final = 8 * 2**20


def _parse_parameters(text: str) -> int:
    count = 0 if re.fullmatch(r"\d+\.\d+", text.strip()) else parse_count(text)
    if count < SMALLEST_MODEL:
        raise ValueError(f"{text!r} parameters are no model; write a unit, as in 124M or 1.5B")
    return count


def _parse_store(text: str) -> Prices:
    if text.lower() not in BY_NAME:
        raise ValueError(f"{text!r} is not one of {', '.join(BY_NAME)}")
    return BY_NAME[text.lower()]


Size = Annotated[int, quantity(_parse_parameters, format_count, "N")]
Store = Annotated[
    Prices,
    Parameter(
        converter=convert_with(_parse_store),
        n_tokens=1,
        metavar="NAME",
        accepts_keys=False,
        show_default=lambda prices: next(name for name, known in BY_NAME.items() if known == prices),
    ),
]
Budget = Annotated[float, quantity(parse_budget, "{:g}/day".format, "DOLLARS")]


def plan_run(
    *,
    parameters: Size | None = None,
    model: Annotated[str | None, Parameter(metavar="NAME")] = None,
    config: Annotated[Path | None, Parameter(metavar="FILE")] = None,
    nodes: Positive = 2,
    bandwidth: Bandwidth = 12.5e6,
    latency: Duration = 0.03,
    step_seconds: Duration = 1.0,
    steps: Count = 20_000,
    tokens: Count = 1024,
    store: Store = BY_NAME["s3"],
    measure: Annotated[str | None, Parameter(metavar="URL")] = None,
    max_cost: Budget | None = None,
    machine_price: Budget | None = None,
    mtbf: Duration | None = None,
    down: Duration = 60.0,
    picture: Annotated[Path | None, Parameter(metavar="PNG")] = None,
    json_file: JsonFile = None,
) -> None:
    """Tell whether more machines are worth it, and what they cost.

    Simulates a run as the library would choose its settings, and searches for better ones. Takes up to a minute.

    Example: `gradientmail plan --parameters 1.5B --bandwidth 1Gbit --step-seconds 2 --machine-price 2/hour`

    Args:
        parameters: Trained parameters, such as 124M or 7B. For LoRA, count only those of the adapters.
        model: A model's directory or name, such as Qwen2.5-1.5B. A name without a size is looked up on the Hugging
            Face Hub.
        config: Count the parameters of the model with this config.json.
        nodes: Number of machines.
        bandwidth: Bandwidth of each machine to the store.
        latency: Latency of a request to the store.
        step_seconds: Duration of an optimizer step.
        steps: Optimizer steps of the whole training. The longer a run has trained, the less often it merges.
        tokens: Tokens in each step of a machine.
        store: Whose prices count: s3, r2, gcs, azure, b2, or own for a directory or a server of yours.
        measure: Measure this machine's connection to a mailbox, such as s3://my-bucket/test, and use its prices.
        max_cost: Budget of each machine for the store, such as 20/day.
        machine_price: What it costs to rent a machine, such as 2/hour.
        mtbf: Mean time between failures of a machine, such as 6h. By default, none fails.
        down: Time until a failed machine is back.
        picture: Also draw the comparison. Needs matplotlib.
    """
    if nodes < 2:
        raise ConfigurationError("One machine has no other to merge with.", "Use --nodes 2 or more.")
    size = find_model_size(parameters, model, config)
    if size.guessed_from:
        console.print(size.describe_guess())
    request = PlanRequest(
        parameters=size.parameters,
        nodes=nodes,
        bandwidth=bandwidth,
        latency=latency,
        step_seconds=step_seconds,
        steps=steps,
        tokens=tokens,
        mtbf=mtbf,
        down=down,
        prices=store,
        max_cost=max_cost,
    )
    if measure is not None:
        request = asyncio.run(_measure_connection(request, measure))
    with console.status("") as progress:
        progress.update("simulating the run")
        chosen = simulate_default(request)
        progress.update("searching for better settings")
        found = list(search_settings(request, chosen))
    best = recommend(request, chosen, found)
    estimates = [best, *(estimate for estimate in (chosen, *found) if estimate is not best)]
    console.print(describe_request(request))
    console.print(make_table(estimates))
    console.print("\n".join(describe_plan(request, estimates[0], machine_price)))
    if json_file is not None:
        write_json(json_file, plan_to_json(request, estimates))
    if picture is not None:
        console.print(f"Wrote {draw_plan(estimates, picture)}.")


async def _measure_connection(request: PlanRequest, url: str) -> PlanRequest:
    """Return the request with the connection of this machine to a mailbox, and with its prices."""
    clock, mailbox = SystemClock(), open_mailbox(url)
    try:
        with console.status("measuring the connection"):
            diagnosis = await run_checks([mailbox], clock, CONNECTION_CHECKS, body_bytes=MEASURED_BYTES, races=1)
    finally:
        await mailbox.close()
        clock.close()
    figures = {finding.check: finding.figures for finding in diagnosis.findings}
    if not figures.get(LATENCY) or not figures.get(THROUGHPUT):
        raise ConfigurationError(
            f"The connection to {url} can't be measured.", f"Run: gradientmail doctor {shlex.quote(url)}"
        )
    speed = figures[THROUGHPUT]
    return replace(
        request,
        latency=max(figures[LATENCY]["get_median_s"], 1e-4),
        bandwidth=min(speed["up_bytes_per_s"], speed["down_bytes_per_s"]),
        prices=find_prices(mailbox.url),
        url=url,
    )


# -- output ------------------------------------------------------------------------------------------------


def describe_request(request: PlanRequest) -> str:
    """The planned run in one line."""
    return (
        f"{format_count(request.parameters)} parameters on {request.nodes} machines at "
        f"{request.bandwidth * 8 / 1e6:,.0f} Mbit/s, {request.step_seconds:g} s a step, "
        f"{request.steps:,} steps, {request.prices.store or 'a store of your own'}\n"
    )


def make_table(estimates: Sequence[Estimate]) -> Table:
    """The comparison."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("")
    for title in ("merged every", "useful time", "download", "dollars"):
        table.add_column(title, justify="right", no_wrap=True)
    table.add_column("", style="green", no_wrap=True)
    most = max(estimate.bytes_down for estimate in estimates) or 1.0
    for estimate in estimates:
        table.add_row(
            estimate.name,
            f"{estimate.interval:,} steps",
            f"{estimate.useful_share:.0%}",
            format_bytes(estimate.bytes_down),
            f"{estimate.dollars:.2f}",
            "█" * max(round(BAR_WIDTH * estimate.bytes_down / most), 1),
        )
    table.caption = "Per machine and day, in the middle of the training. Before that, a run may merge more often."
    table.caption_justify = "left"
    return table


def describe_plan(request: PlanRequest, chosen: Estimate, machine_price: float | None = None) -> list[str]:
    """The answer: what the machines are worth, what they cost, and how to start.

    ``machine_price`` is in dollars per day.
    """
    worth = estimate_speedup(request, chosen)
    lines = [
        "",
        f"{request.nodes} machines are worth about {worth:.1f} in {request.steps:,} steps: what takes one of them "
        f"10 days takes about {10 / worth:.1f}. This comes from trainings of small models; yours may differ.",
        f"Each machine costs ${chosen.dollars:.2f} a day for the store, besides its own price: "
        f"${chosen.egress_dollars:.2f} for downloads and ${chosen.request_dollars:.2f} for requests.",
    ]
    if machine_price is not None:
        together = 10 / worth * request.nodes * (machine_price + chosen.dollars)
        lines.append(
            f"At ${machine_price:,.2f} a day for a machine, 10 days on one cost ${10 * machine_price:,.0f}, and "
            f"{10 / worth:.1f} days on {request.nodes} cost ${together:,.0f}, including the store."
        )
    if chosen.interval > INTERVAL_TOLERANCE * LONGEST_INTERVAL:
        limit = "connection" if request.max_cost is None else "connection and budget"
        lines.append(
            f"Expect to save less time: with this {limit}, the model is merged only every {chosen.interval:,} steps, "
            f"and studies support up to {LONGEST_INTERVAL}. Accumulate gradients over more batches, or use LoRA."
        )
    if request.max_cost is not None and chosen.dollars > request.max_cost:
        lines.append(f"The run can't keep a budget of ${request.max_cost:g} a day.")
    if chosen.egress_dollars > 1.0 and request.max_cost is None:
        lines.append("Downloads from Cloudflare R2 are free. A budget such as max_cost='10/day' limits the price.")
    if chosen.useful_share < LEAST_USEFUL_SHARE and request.mtbf is None:
        lines.append("The connection is too slow to merge all of the training. Train fewer parameters, as with LoRA.")
    if request.nodes > MAX_SIMULATED_NODES:
        lines.append(f"Simulated with {MAX_SIMULATED_NODES} machines. With more, each downloads a little more.")
    lines += ["", f"Use: {make_code(request, chosen)}"]
    if chosen.name == CHOSEN:
        lines.append("The run chooses its settings, and adapts when the machines or the connection change.")
    return lines


def plan_to_json(request: PlanRequest, estimates: Sequence[Estimate]) -> dict[str, object]:
    """The plan as plain types. The first estimate is the recommended one."""
    return {
        "parameters": request.parameters,
        "nodes": request.nodes,
        "bandwidth": request.bandwidth,
        "latency": request.latency,
        "step_seconds": request.step_seconds,
        "store": request.prices.store,
        "worth": estimate_speedup(request, estimates[0]),
        "recommended": {"code": make_code(request, estimates[0]), **_estimate_to_json(estimates[0])},
        "compared": [_estimate_to_json(estimate) for estimate in estimates],
    }


def _estimate_to_json(estimate: Estimate) -> dict[str, object]:
    settings, outcome = estimate.settings, estimate.outcome
    return {
        "name": estimate.name,
        "sync_every": estimate.interval,
        "fragments": settings.fragments,
        "delta_codec": settings.delta_codec,
        "commit_codec": settings.commit_codec,
        "useful_share": estimate.useful_share,
        "training_share": outcome.goodput,
        "merged_share": outcome.merged_share,
        "upload_bytes_per_node_day": outcome.traffic.bytes_up * estimate.per_node_day,
        "download_bytes_per_node_day": estimate.bytes_down,
        "requests_per_node_day": outcome.traffic.requests * estimate.per_node_day,
        "egress_dollars_per_node_day": estimate.egress_dollars,
        "request_dollars_per_node_day": estimate.request_dollars,
        "dollars_per_node_day": estimate.dollars,
    }


def draw_plan(estimates: Sequence[Estimate], path: Path) -> Path:
    """Draw the comparison to a PNG file. Raises :class:`ConfigurationError` if that fails."""
    try:
        from matplotlib.figure import Figure
    except ModuleNotFoundError:
        raise ConfigurationError(
            "--picture needs matplotlib, which is not installed.", "Run: pip install 'gradientmail-trainers[plot]'"
        ) from None
    figure = Figure(figsize=(10, 4), layout="constrained")
    shares, money = figure.subplots(1, 2, sharey=True)
    positions, names = (
        range(len(estimates)),
        [f"{estimate.name}\nmerged every {estimate.interval:,} steps" for estimate in estimates],
    )
    shares.barh(positions, [100 * estimate.useful_share for estimate in estimates], color="tab:green")
    shares.set_yticks(positions, names)
    shares.set_xlim(0, 100)
    shares.set_xlabel("useful time in %")
    shares.invert_yaxis()
    money.barh(positions, [estimate.egress_dollars for estimate in estimates], label="downloads")
    money.barh(
        positions,
        [estimate.request_dollars for estimate in estimates],
        left=[estimate.egress_dollars for estimate in estimates],
        label="requests",
    )
    money.set_xlabel("dollars per machine and day")
    money.legend(frameon=False)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(path, dpi=150)
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"{path} can't be written: {error}.", "Use a .png file.") from None
    return path
