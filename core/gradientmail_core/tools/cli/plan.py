"""``gradientmail plan``: whether training on several machines is worth it for a model, and what it costs."""

import asyncio
import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final, Literal

from cyclopts import Parameter
from rich.table import Table

from gradientmail_core.algorithms.merge_interval import LONGEST_INTERVAL
from gradientmail_core.algorithms.speed_up_estimate import LEAST_SPEED_UP
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import BudgetLimitsMerges, count_of
from gradientmail_core.mailbox import open_mailbox
from gradientmail_core.mailbox.doctor_checks import (
    LATENCY,
    THROUGHPUT,
    Check,
    check_latency,
    check_throughput,
    run_checks,
)
from gradientmail_core.mailbox.prices import BY_NAME, Prices, find_prices
from gradientmail_core.node.rounds.job_traffic import USUAL_RENT, advise_on_bill
from gradientmail_core.protocol.records import MAX_PARTICIPANTS
from gradientmail_core.tools.cli.model_size import find_model_size
from gradientmail_core.tools.cli.shared_options import (
    Bandwidth,
    Count,
    Duration,
    JsonFile,
    Positive,
    convert_with,
    dtype_among,
    quantity,
)
from gradientmail_core.tools.console import console, write_json
from gradientmail_core.tools.plan.forecast import Forecast, Rhythm, forecast_budget_limit, forecast_job
from gradientmail_core.tools.plan.processor import measure_slowdown
from gradientmail_core.tools.plan.request import LATENCIES, USUAL_LATENCY, PlanRequest, make_code
from gradientmail_core.utils.clock import SystemClock
from gradientmail_core.utils.number_formatting import format_bytes, format_count
from gradientmail_core.utils.units import SECONDS_PER_DAY, parse_budget, parse_count, parse_traffic_price

SMALLEST_MODEL: Final = 1000
BAR_WIDTH: Final = 10
CONNECTION_CHECKS: Final = (Check(LATENCY, check_latency), Check(THROUGHPUT, check_throughput))
MEASURED_BYTES: Final = 8 * 2**20
SHORTEST_COMPARED_SECONDS: Final = 3600.0
"""A shorter training gets no table of merge intervals, because its figures are per day."""
FEW_MERGES: Final = 10
LEAST_USEFUL_SHARE: Final = 0.95
"""A plan blames crashes if they leave less of a machine's time."""
INTERVAL_TOLERANCE: Final = 1.25
"""A plan warns if the interval exceeds ``LONGEST_INTERVAL`` by this factor."""
LONG_LEAVING_SHARE: Final = 0.2
"""If leaving takes a larger share of the time, the plan states the size that it assumes for the initial model.

A wrong size can then make the forecast useless.
"""
TIME_UNITS: Final = (("days", SECONDS_PER_DAY), ("hours", 3600.0), ("minutes", 60.0))

MAX_PLANNED_PARAMETERS = 100 * 10**9
"""Every machine holds the whole model and its optimizer: more than a terabyte at this size."""
MAX_PLANNED_STEPS = 10**9


def check_request(request: PlanRequest) -> None:
    """Raise :class:`ConfigurationError` if a flag of ``gradientmail plan`` is out of range, or lacks its partner."""
    ranges = (
        ("--parameters", request.parameters, 1, MAX_PLANNED_PARAMETERS, ""),
        ("--nodes", request.nodes, 2, MAX_PARTICIPANTS, ""),
        ("--steps", request.steps, 1, MAX_PLANNED_STEPS, ""),
        ("--step-seconds", request.step_seconds, 0.001, 3600, " s"),
        ("--bandwidth", request.bandwidth * 8 / 1e6, 0.1, 10**6, " Mbit/s"),
        ("--latency", request.latency, 0.0001, 10, " s"),
        ("--write-latency", request.write_latency, 0.0001, 10, " s"),
        ("--mtbf", request.mtbf, 10, 3650 * SECONDS_PER_DAY, " s"),
        ("--down", request.down, 0, 30 * SECONDS_PER_DAY, " s"),
        ("--max-cost", request.max_cost, 0.01, 10**6, " dollars a day"),
        ("--eval-seconds", request.eval_seconds, 0, SECONDS_PER_DAY, " s"),
    )
    for option, value, minimum, maximum, unit in ranges:
        if value is not None and not minimum <= value <= maximum:
            raise ConfigurationError(
                f"{option} is {value:,.15g}{unit}, and a plan covers {minimum:,} to {maximum:,}{unit}.",
                "Check the number and its unit.",
            )
    if bool(request.eval_every) != bool(request.eval_seconds):
        raise ConfigurationError(
            "Evaluations need both an interval and a duration.",
            "Give both, as in --eval-every 500 --eval-seconds 2min.",
        )


def _parse_parameters(text: str) -> int:
    """Parse a number of parameters, such as ``124M``.

    Raises:
        ValueError: If the unit seems to be missing, as in ``1.5`` or any number below ``SMALLEST_MODEL``.
    """
    count = 0 if re.fullmatch(r"\d+\.\d+", text.strip()) else parse_count(text)
    if count < SMALLEST_MODEL:
        raise ValueError(f"{text!r} parameters are no model; write a unit, as in 124M or 1.5B")
    return count


def _parse_store(text: str) -> Prices:
    """Return the prices of the store with this name, such as ``s3``. Raises :class:`ValueError` for an unknown name."""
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
    dtype: Annotated[Literal["F32", "BF16"], dtype_among("F32", "BF16")] = "F32",
    lora: bool = False,
    nodes: Positive = 2,
    bandwidth: Bandwidth = 12.5e6,
    latency: Duration | None = None,
    write_latency: Duration | None = None,
    step_seconds: Duration = 1.0,
    steps: Count = 20_000,
    eval_every: Count | None = None,
    eval_seconds: Duration | None = None,
    cpu: bool = False,
    store: Store = BY_NAME["s3"],
    measure: Annotated[str | None, Parameter(metavar="URL")] = None,
    max_cost: Budget | None = None,
    machine_price: Budget | None = None,
    traffic_price: Annotated[str, Parameter(metavar="DOLLARS")] = "0",
    mtbf: Duration | None = None,
    down: Duration = 60.0,
    picture: Annotated[Path | None, Parameter(metavar="PNG")] = None,
    json_file: JsonFile = None,
) -> None:
    """Tell how much sooner more machines finish, and what they cost.

    Estimates your training with split_work=True, from joining to the last merge.

    Example: `gradientmail plan --parameters 1.5B --steps 5000 --bandwidth 1Gbit --step-seconds 2`

    Args:
        parameters: Trained parameters, such as 124M or 7B. For LoRA, count only those of the adapters.
        model: A model's directory or name, such as Qwen2.5-1.5B. A name without a size is looked up on the Hugging
            Face Hub.
        config: Count the parameters of the model with this config.json.
        dtype: Precision in which the pretrained model was saved. With BF16, its upload is shorter.
        lora: The trained parameters are new LoRA adapters, which are quick to upload, and bear more machines.
        nodes: Number of machines.
        bandwidth: Bandwidth of each machine to the store.
        latency: Latency of a read from the store. By default 30 ms, and 120 ms with r2.
        write_latency: Latency of a write, if that is longer. By default 200 ms with r2.
        step_seconds: Duration of an optimizer step on one machine.
        steps: Optimizer steps of the whole training, as on one machine. The machines share them.
        eval_every: Steps between two evaluations.
        eval_seconds: Duration of an evaluation on one machine.
        cpu: The machines train on processors like this computer's, so merging takes time from training.
        store: Whose prices count: s3, r2, gcs, azure, b2, hf, other, or own for a directory or a server of yours.
        measure: Measure this machine's connection to a mailbox, such as s3://my-bucket/test, and use its prices.
        max_cost: Budget of each machine for store and traffic, such as 20/day.
        machine_price: What it costs to rent a machine, such as 2/hour. A number alone is the price of a day.
        traffic_price: What the machines' own provider charges: 0.01/GB for both directions, or "0.09/GB sent".
        mtbf: Mean time between failures of a machine, such as 6h. By default, none fails.
        down: Time until a failed machine is back. The plan adds its download of the model.
        picture: Also draw the comparison. Needs matplotlib.
    """
    provider_prices = parse_traffic_price(traffic_price, "--traffic-price")
    size = find_model_size(parameters, model, config)
    if size.guessed_from:
        console.print(
            f"{format_count(size.parameters)} parameters is a guess from {size.guessed_from}. "
            "For a count, pass the model's directory with transformers installed, or use --parameters."
        )
    if lora and size.is_whole_model:
        console.print(
            "This plan is too pessimistic for LoRA: it counts all parameters of the model. Pass only those of the "
            "adapters with --parameters. PEFT's print_trainable_parameters() shows their number."
        )

    default_latency, default_write_latency = LATENCIES.get(store, (USUAL_LATENCY, None))
    request = PlanRequest(
        parameters=size.parameters,
        nodes=nodes,
        bandwidth=bandwidth,
        latency=latency or default_latency,
        write_latency=write_latency or default_write_latency,
        step_seconds=step_seconds,
        steps=steps,
        mtbf=mtbf,
        down=down,
        prices=store,
        max_cost=max_cost,
        trains_on_cpu=cpu,
        dtype=dtype,
        is_lora=lora,
        slowdown=measure_slowdown() if cpu else 1.0,
        eval_every=eval_every or 0,
        eval_seconds=eval_seconds or 0.0,
    )
    check_request(request)
    if measure is not None:
        request = asyncio.run(_measure_connection(request, measure))
    request = replace(request, prices=request.prices.with_provider(*provider_prices))

    forecast = forecast_job(request)
    estimates = forecast.rhythms
    chosen = estimates[0]  # the merge interval that the run would choose

    console.print(describe_request(request))
    console.print("\n".join(describe_plan(forecast, chosen, machine_price)))
    if forecast.seconds >= SHORTEST_COMPARED_SECONDS:
        console.print("", make_table(estimates))
    console.print("\n".join(advise(forecast, chosen, machine_price or USUAL_RENT)))
    if json_file is not None:
        write_json(json_file, plan_to_json(forecast, estimates))
    if picture is not None:
        console.print(f"Wrote {draw_plan(estimates, picture)}.")


async def _measure_connection(request: PlanRequest, url: str) -> PlanRequest:
    """Measure the latency and bandwidth to the store at ``url``, by writing and reading test objects.

    Returns:
        A copy of ``request`` with the measured values and that store's prices.

    Raises:
        ConfigurationError: If the measurement fails.
    """
    clock = SystemClock()
    mailbox = open_mailbox(url)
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
        write_latency=max(figures[LATENCY]["put_median_s"], figures[LATENCY]["create_median_s"]),
        bandwidth=min(speed["up_bytes_per_s"], speed["down_bytes_per_s"]),
        prices=find_prices(mailbox.url),
        url=url,
    )


# -- output ------------------------------------------------------------------------------------------------


def describe_request(request: PlanRequest) -> str:
    """Return the plan's headline: model size, machines, bandwidth, steps and store."""
    return (
        f"{format_count(request.parameters)} parameters on {request.nodes} machines at "
        f"{request.bandwidth * 8 / 1e6:,.0f} Mbit/s, {request.step_seconds:g} s a step, "
        f"{request.steps:,} steps, {request.prices.store or 'a store of your own'}\n"
    )


def make_table(estimates: Sequence[Rhythm]) -> Table:
    """Build the table that compares merge intervals by useful time, download and price, per machine and day."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("", no_wrap=True)
    for title in ("merged every", "useful time", "download", "dollars"):
        table.add_column(title, justify="right", no_wrap=True)
    table.add_column("", style="green", no_wrap=True)
    largest_download = max(estimate.bytes_down for estimate in estimates) or 1.0
    for estimate in estimates:
        table.add_row(
            estimate.name,
            f"{estimate.interval:,} steps",
            f"{estimate.useful_share:.0%}",
            format_bytes(estimate.bytes_down),
            f"{estimate.dollars:.2f}",
            "█" * max(round(BAR_WIDTH * estimate.bytes_down / largest_download), 1),
        )
    table.caption = (
        "Per machine and day, in the middle of the training. Intervals count one machine's steps. "
        "Rarer merges can make the model worse. With sync_every, each one may have more bits."
    )
    table.caption_justify = "left"
    return table


def describe_plan(forecast: Forecast, chosen: Rhythm, machine_price: float | None = None) -> list[str]:
    """Return the forecast as sentences: the training's time, speed-up, cost, traffic and memory.

    Args:
        chosen: The estimate for the merge interval that the run would choose.
        machine_price: A machine's rent in dollars per day. If it is given, the total costs are compared too.
    """
    request = forecast.request
    merges = round(forecast.merges)
    nodes = request.nodes
    provider_note = "If its own provider charges for that, add --traffic-price."
    if forecast.provider_dollars:
        provider_note = f"Its own provider charges ${forecast.provider_dollars:,.2f} for that."
    slower_note = ", which is slower than one" if forecast.speed_up < 1 else ""
    lines = [
        f"Your {request.steps:,} steps take {format_time(forecast.alone_seconds)} on one machine, and about "
        f"{format_time(forecast.seconds)} on {nodes}. That includes {format_time(forecast.joining_seconds)} until all "
        f"have joined, and {format_time(forecast.leaving_seconds)} for the last merge and for leaving.",
        f"The model is merged {count_of(merges, 'time')}. {_describe_capacity(forecast)} So {nodes} machines are worth "
        f"about {forecast.speed_up:.1f}{slower_note}.",
        "The time is an estimate.",
        f"Each machine costs ${forecast.store_dollars:,.2f} for the store, besides its own price: "
        f"${forecast.egress_dollars:,.2f} for downloads and ${forecast.request_dollars:,.2f} for requests.",
        f"It sends {format_bytes(forecast.bytes_up)} and receives {format_bytes(forecast.bytes_down)}. {provider_note}",
        f"It needs about {format_bytes(forecast.host_bytes)} of host memory beside your training's. On Linux, most of "
        f"that can be temporary files, if their disk has {format_bytes(forecast.disk_bytes)} free, including room "
        "for two checkpoints.",
    ]

    # Lines that only some plans have.
    if forecast.replacements:
        lines.append(
            f"Time and traffic include that each machine is replaced {forecast.replacements:,.1f} times on average. "
            f"A new one downloads about {format_bytes(forecast.replacement.bytes_down)}, "
            f"in {format_time(forecast.replacement.seconds)}."
        )
    leaves_slowly = forecast.leaving_seconds > LONG_LEAVING_SHARE * forecast.seconds
    if leaves_slowly and request.dtype == "F32" and not request.is_lora:
        size = format_bytes(request.parameters * request.initial_bits / 8)
        lines.append(
            f"The machines upload the initial model before they leave: {size}. With --dtype BF16 or --lora, it is less."
        )
    if request.evaluations:
        lines.append(
            f"Both times include {count_of(request.evaluations, 'evaluation')} of {format_time(request.eval_seconds)}. "
            "One machine makes each, while the others train."
        )
    if machine_price is not None:
        dollars_alone = machine_price * forecast.alone_seconds / SECONDS_PER_DAY
        rent = machine_price * forecast.seconds / SECONDS_PER_DAY
        dollars_together = nodes * (rent + forecast.store_dollars + forecast.provider_dollars)
        lines.append(
            f"At ${machine_price / 24:,.2f} an hour for a machine, or ${machine_price:,.2f} a day, the training costs "
            f"${dollars_alone:,.2f} on one, and ${dollars_together:,.2f} on {nodes}, including store and traffic."
        )
    if request.trains_on_cpu:
        lines.append("Merging is timed for this computer's processor. If the machines differ, plan on one of them.")
    if request.max_cost is not None and chosen.dollars > request.max_cost:
        lines.append(f"The run can't keep a budget of ${request.max_cost:g} a day.")
    return lines


def _describe_capacity(forecast: Forecast) -> str:
    """Say how many of the machines can train at once without making the model worse."""
    nodes = forecast.request.nodes
    paying = forecast.paying_nodes
    if paying == nodes:
        return f"This job is long enough for all {nodes} machines."
    return (
        f"This job is long enough for {paying} of your {nodes} machines. "
        "The others mostly rest, because they could make the model worse."
    )


def advise(forecast: Forecast, chosen: Rhythm, rent: float) -> list[str]:
    """Return the lines of advice that end a plan: warnings and the command to use, or a reason to use one machine.

    Args:
        chosen: The estimate for the merge interval that the run would choose.
        rent: A machine's price in dollars per day.
    """
    request = forecast.request
    limit = forecast_budget_limit(request, forecast.settings)
    if not forecast.is_worth_it:
        others = "A second machine isn't" if request.nodes == 2 else f"{request.nodes} machines aren't"
        return ["", f"{others} worth it: train on one. {_explain_little_worth(forecast, chosen, limit)}"]

    lines = [""]
    if limit is not None:
        lines.append(_describe_limit(request, limit, chosen))
    elif forecast.merges < FEW_MERGES:
        lines.append("Merges are few. A faster connection or fewer trained parameters, as with LoRA, allow more.")
    if forecast.merges >= FEW_MERGES and chosen.interval > INTERVAL_TOLERANCE * LONGEST_INTERVAL:
        cause = "connection" if request.max_cost is None and limit is None else "connection and budget"
        lines.append(
            f"Expect a higher loss: with this {cause}, the model is merged only every {chosen.interval:,} steps, "
            f"and studies support up to {LONGEST_INTERVAL}. Accumulate gradients over more batches, or use LoRA."
        )
    bill_advice = advise_on_bill(
        request.prices,
        request.nodes,
        forecast.seconds,
        forecast.store_dollars,
        forecast.provider_dollars,
        rent,
        is_limited=limit is not None,
    )
    lines += filter(None, (bill_advice, forecast.quota_warning))

    budget = "" if request.max_cost is None else f" --max-cost {request.max_cost:g}/day"
    lines.append(
        f"Use: `gradientmail run URL{budget} -- COMMAND`, or these arguments in a script: {make_code(request)}"
    )
    lines.append("The run chooses its settings, and adapts when the machines or the connection change.")
    return lines


def _describe_limit(request: PlanRequest, limit: BudgetLimitsMerges, chosen: Rhythm) -> str:
    """Warn that the daily budget makes merges rarer, and suggest a larger budget or a store with free downloads."""
    other_store = ", or with --store r2: downloads from Cloudflare R2 are free" if chosen.egress_dollars else ""
    return (
        f"{'The default' if request.max_cost is None else 'Your'} budget of ${limit.budget:g} a day for each machine "
        f"allows a merge only every {limit.steps:,} of its steps instead of every {limit.wanted_steps:,}, which can "
        f"make the model worse. Compare with --max-cost {int(limit.needed) + 1}/day{other_store}."
    )


def _explain_little_worth(forecast: Forecast, chosen: Rhythm, limit: BudgetLimitsMerges | None) -> str:
    """Return the main reason why more machines aren't worth it: crashes, joining and leaving, or rare merges.

    Args:
        chosen: The estimate for the merge interval that the run would choose.
        limit: How much rarer the budget makes merges, or None if it hardly does.
    """
    remedy = "That changes with a longer training, a faster connection, or fewer trained parameters, as with LoRA."
    if forecast.request.mtbf is not None and chosen.useful_share < LEAST_USEFUL_SHARE:
        return f"Crashes cost {1 - chosen.useful_share:.0%} of the machines' time."
    overhead = forecast.joining_seconds + forecast.leaving_seconds
    if forecast.alone_seconds < LEAST_SPEED_UP * (forecast.alone_seconds / forecast.request.nodes + overhead):
        return f"Joining and leaving take the time that sharing the steps saves. {remedy}"
    if forecast.request.max_cost is not None:
        remedy = f"{remedy} So may a larger budget."
    elif limit is not None:
        return _describe_limit(forecast.request, limit, chosen)
    return f"The machines would merge too rarely, or wait too long for the store. {remedy}"


def format_time(seconds: float) -> str:
    """Format a duration in the largest unit of which it has at least two, such as ``3.3 minutes``."""
    unit, length = next(((unit, length) for unit, length in TIME_UNITS if seconds >= 2 * length), ("s", 1.0))
    decimals = 0 if seconds >= 10 * length else 1
    return f"{seconds / length:,.{decimals}f} {unit}"


def plan_to_json(forecast: Forecast, estimates: Sequence[Rhythm]) -> dict[str, object]:
    """Return the plan as a dictionary for ``--json``. The first of the ``estimates`` is the recommended one."""
    request = forecast.request
    return {
        "parameters": request.parameters,
        "nodes": request.nodes,
        "bandwidth": request.bandwidth,
        "latency": request.latency,
        "write_latency": max(request.write_latency or 0.0, request.latency),
        "step_seconds": request.step_seconds,
        "store": request.prices.store,
        "steps": request.steps,
        "alone_seconds": forecast.alone_seconds,
        "seconds": forecast.seconds,
        "joining_seconds": forecast.joining_seconds,
        "leaving_seconds": forecast.leaving_seconds,
        "merges": forecast.merges,
        "equivalent_steps": request.steps,
        "evaluations": request.evaluations,
        "paying_nodes": forecast.paying_nodes,
        "worth": forecast.speed_up,
        "is_worth_it": forecast.is_worth_it,
        "store_dollars_per_node": forecast.store_dollars,
        "provider_dollars_per_node": forecast.provider_dollars,
        "upload_bytes_per_node": forecast.bytes_up,
        "download_bytes_per_node": forecast.bytes_down,
        "host_memory_bytes_per_node": forecast.host_bytes,
        "free_disk_bytes_per_node": forecast.disk_bytes,
        "replacements_per_node": forecast.replacements,
        "download_bytes_per_replacement": forecast.replacement.bytes_down,
        "recommended": {"code": make_code(request), **_estimate_to_json(forecast, estimates[0])},
        "compared": [_estimate_to_json(forecast, estimate) for estimate in estimates],
    }


def _estimate_to_json(forecast: Forecast, estimate: Rhythm) -> dict[str, object]:
    """Return the settings, traffic and prices of one merge interval as a dictionary for ``--json``."""
    settings = forecast.settings
    up_share = forecast.request.up_share
    return {
        "name": estimate.name,
        "sync_every": estimate.interval,
        "fragments": settings.fragments,
        "delta_codec": settings.delta_codec,
        "commit_codec": settings.commit_codec,
        "useful_share": estimate.useful_share,
        "training_share": up_share,
        "merged_share": min(estimate.useful_share / up_share, 1.0),
        "upload_bytes_per_node_day": estimate.bytes_up,
        "download_bytes_per_node_day": estimate.bytes_down,
        "requests_per_node_day": estimate.requests,
        "egress_dollars_per_node_day": estimate.egress_dollars,
        "request_dollars_per_node_day": estimate.request_dollars,
        "dollars_per_node_day": estimate.dollars,
    }


def draw_plan(estimates: Sequence[Rhythm], path: Path) -> Path:
    """Save bar charts of each merge interval's useful time and daily price to a PNG file, and return its path.

    Raises:
        ConfigurationError: If matplotlib is missing, or the file can't be written.
    """
    try:
        from matplotlib.figure import Figure
    except ModuleNotFoundError:
        raise ConfigurationError(
            "--picture needs matplotlib, which is not installed.", "Run: pip install matplotlib"
        ) from None
    figure = Figure(figsize=(10, 4), layout="constrained")
    time_axes, price_axes = figure.subplots(1, 2, sharey=True)
    positions = range(len(estimates))
    names = [f"{estimate.name}\nmerged every {estimate.interval:,} steps" for estimate in estimates]
    time_axes.barh(positions, [100 * estimate.useful_share for estimate in estimates], color="tab:green")
    time_axes.set_yticks(positions, names)
    time_axes.set_xlim(0, 100)
    time_axes.set_xlabel("useful time in %")
    time_axes.invert_yaxis()

    traffic = [estimate.egress_dollars + estimate.provider_dollars for estimate in estimates]
    price_axes.barh(positions, traffic, label="traffic")
    price_axes.barh(
        positions,
        [estimate.request_dollars for estimate in estimates],
        left=traffic,
        label="requests",
    )
    price_axes.set_xlabel("dollars per machine and day")
    price_axes.legend(frameon=False)

    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(path, dpi=150)
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"{path} can't be written: {error}.", "Use a .png file.") from None
    return path
