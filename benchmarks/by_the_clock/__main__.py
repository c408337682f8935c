"""Times GradientMail beside DDP, local SGD and torchft, on limited links. The README.md here has the method.

python -m benchmarks.by_the_clock plan      # lists the missing rows, with their minutes
python -m benchmarks.by_the_clock run       # runs them; needs Linux, root's rights, iproute2 and OpenSSH's server
python -m benchmarks.by_the_clock table     # prints Markdown
python -m benchmarks.by_the_clock picture   # draws the README's figure
"""

import argparse
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from benchmarks.by_the_clock.fleet import TrialFailed
from benchmarks.by_the_clock.grid import FLEETS, LINKS, WORKLOADS, Trial, estimate_seconds, list_trials, make_settings
from benchmarks.by_the_clock.load import describe_processor, wait_for_quiet
from benchmarks.by_the_clock.rows import ROWS, Result, append_row, read_rows
from benchmarks.by_the_clock.runner import run_trial
from benchmarks.by_the_clock.script.methods import METHODS
from benchmarks.by_the_clock.script.settings import Settings
from benchmarks.by_the_clock.tables import format_report
from tests.core.hosts.lab import ROOT, SSHD, can_isolate

SAMPLES_BEFORE: Final = 60
SAMPLES_AFTER: Final = 5
"""The kernel needs a moment to free what a trial has used."""


def parse_options(arguments: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("action", nargs="?", default="run", choices=("run", "plan", "table", "picture"))
    parser.add_argument("--measure", nargs="+", choices=("time", "loss"))
    parser.add_argument("--workload", nargs="+", choices=WORKLOADS)
    parser.add_argument("--method", nargs="+", choices=[*METHODS, "peers"])
    parser.add_argument("--fleet", nargs="+", choices=FLEETS, help="the picture shows the first; by default, two")
    parser.add_argument("--link", nargs="+", type=int, choices=LINKS, help="in Mbit/s")
    parser.add_argument("--again", action="store_true", help="also run the rows that exist, and replace them")
    parser.add_argument("--whole", action="store_true", help="time the peers on all steps, which can take hours")
    parser.add_argument("--quick", action="store_true", help="only check that tiny jobs run, and record nothing")
    parser.add_argument("--max-load", type=float, default=0.2, help="the cores that other work may keep busy")
    parser.add_argument("--data", type=Path, help="a folder with banking77, instead of the hub")
    parser.add_argument("--rows", type=Path, default=ROWS)
    parser.add_argument("--output", type=Path, help="the picture's file")
    options = parser.parse_args(arguments)
    if options.quick:
        options.workload = options.workload or ["lora-long"]
        options.link = options.link or [1000]
    if "peers" in (options.method or ()):
        options.method += [name for name, method in METHODS.items() if method.is_peer]
    return options


def select_trials(options: argparse.Namespace) -> dict[Trial, Settings]:
    """Return the trials to run, with their settings. One without a fleet or a link belongs to every choice of these."""
    finished = {} if options.again or options.quick else read_rows(options.rows)

    def is_chosen(trial: Trial) -> bool:
        names = ("measure", "workload", "method", "fleet", "link")
        pairs = ((getattr(trial, name), getattr(options, name)) for name in names)
        return all(not value or not chosen or value in chosen for value, chosen in pairs)

    return {
        trial: make_settings(trial, is_whole=options.whole, is_quick=options.quick)
        for trial in list_trials()
        if is_chosen(trial) and trial not in finished
    }


def run(trials: Mapping[Trial, Settings], options: argparse.Namespace) -> None:
    """Run and record the trials. One that fails doesn't stop the others, but the exit code is 1."""
    if not SSHD or not can_isolate():
        sys.exit("The benchmark makes network namespaces. Run it as root on Linux, with OpenSSH's server installed.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # cleans up, as after Ctrl-C
    logs = Path(tempfile.mkdtemp(prefix="by-the-clock-logs-"))
    print(f"The commands' output is in {logs}.", flush=True)
    failures = 0
    for trial, settings in trials.items():
        try:
            if options.quick:
                result = run_trial(trial, settings, options.data, logs)
            else:
                result = record(trial, settings, options, logs)
            print(f"{trial}: {describe(result)}", flush=True)
        except TrialFailed as error:
            failures += 1
            print(f"{trial} has no row. {error}", flush=True)
    if failures:
        sys.exit(f"{failures} of {len(trials)} trials have failed.")


def record(trial: Trial, settings: Settings, options: argparse.Namespace, logs: Path) -> Result:
    """Run a trial, and add its row if this computer was quiet before and after it."""
    # The load can't change the loss of a method that waits for every message.
    max_load = options.max_load if trial.measure == "time" or trial.method == "ours" else float("inf")
    before = wait_for_quiet(max_load, SAMPLES_BEFORE)
    if before > max_load:
        sys.exit(f"Other work keeps {before:.1f} cores busy, which would change the times. Run this again after it.")
    commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, text=True)
    result = run_trial(trial, settings, options.data, logs)
    after = wait_for_quiet(max_load, SAMPLES_AFTER)
    if after > max_load:
        raise TrialFailed(f"Other work has begun meanwhile, and keeps {after:.1f} cores busy.")
    result = replace(result, commit=commit.strip(), processor=describe_processor(), load=round(max(before, after), 2))
    append_row(trial, result, options.rows)
    return result


def describe(result: Result) -> str:
    parts = [
        f"{result.seconds - result.added_seconds:.1f} s",
        f"{result.seconds:.0f} s with all steps" if result.added_seconds else "",
        f"{result.first_seconds:.1f} s before and {result.last_seconds:.1f} s after the steps {result.machine_steps}",
        f"{result.megabytes:g} MB",
        f"{result.cores:g} cores",
        f"claims {result.claim:g}" if result.claim else "",
        f"loss {result.loss:.4f}" if result.loss is not None else "",
    ]
    return ", ".join(filter(None, parts))


def main() -> None:
    options = parse_options()
    if options.action == "table":
        print(format_report(read_rows(options.rows)))
    elif options.action == "picture":
        from benchmarks.by_the_clock.picture import PICTURE, draw  # loads Matplotlib

        rows = read_rows(options.rows) or sys.exit("There are no rows to draw. Record some with `run`.")
        draw(rows, options.fleet[0] if options.fleet else "two", options.output or PICTURE)
    else:
        trials = select_trials(options)
        minutes = {trial: estimate_seconds(trial, settings) / 60 for trial, settings in trials.items()}
        if options.action == "plan":
            for trial, settings in trials.items():
                print(f"{minutes[trial]:5.1f} min  {trial}, {settings.steps} steps")
        print(f"{len(trials)} rows to run, in about {sum(minutes.values()):.0f} minutes.", flush=True)
        if options.action == "run":
            run(trials, options)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
