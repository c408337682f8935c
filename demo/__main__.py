"""``python -m demo`` runs the experiments and ends with a table, a plot and optionally JSON."""

import argparse
import asyncio
import json
import os
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from types import FrameType
from typing import NoReturn

from torch import Tensor

from demo.corpus import Corpus, read_corpus
from demo.experiments import ExperimentRunner, Scorer, check_unused, join_url, node_names
from demo.plot import draw
from demo.pretrained import ModelUnavailable, download
from demo.report import Setup, as_json, as_table, describe_model
from demo.results import Results
from demo.settings import BUILT_IN, Settings, add_settings, settings_from
from demo.sizing import choose_steps
from demo.terminal import Terminal
from gradientmail_core.errors import ConfigurationError, GradientMailError

MAX_NODES = 25
CHURN = "churn"


def main(argv: Sequence[str] | None = None) -> int:
    """Run the demo and return the exit code. Errors are printed to standard error."""
    options = _build_parser().parse_args(argv)
    # End as on Ctrl-C, so that no process and no temporary mailbox is left behind.
    signal.signal(signal.SIGTERM, _exit_on_signal)
    try:
        run(options)
    except GradientMailError as error:
        print(f"demo: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("\ninterrupted", file=sys.stderr)
        return 130
    return 0


def run(options: argparse.Namespace) -> None:
    """Run all experiments and write the results."""
    settings = settings_from(options)
    seeds = _validate_options(options)
    settings.algorithm()  # raises for impossible settings before anything is started
    terminal = Terminal(sys.stdout)
    corpus = read_corpus()
    if not _provide_model(settings, terminal):
        settings = settings_from(options, BUILT_IN)
    with _provide_mailbox(options.mailbox) as mailbox:
        model = settings.make_model()
        settings = replace(settings, steps=settings.steps or choose_steps(settings, model))
        scorer = Scorer(model.eval(), settings.sample_held_out())
        setup = _make_setup(settings, scorer, options.nodes, mailbox)
        terminal.print_text(_describe_setup(setup, corpus))
        runner = ExperimentRunner(
            settings, settings.read_training_text(), scorer, options.nodes, options.out / "logs", terminal
        )
        results = _run_experiments(runner, seeds, mailbox, options.churn)
    terminal.print_text("\n" + as_table(setup, results) + "\n")
    _write_results(setup, results, options, terminal)


def _provide_model(settings: Settings, terminal: Terminal) -> bool:
    """Download the model if necessary. Returns False, and says why, if it isn't available."""
    if settings.is_pretrained:
        terminal.print_text(f"Loading {settings.model}. It is downloaded only once.")
        try:
            download(settings.model)
        except ModelUnavailable as error:
            terminal.print_text(f"{error}\nThe demo trains its small built-in model from scratch instead.\n")
            return False
    return True


def _exit_on_signal(number: int, frame: FrameType | None) -> NoReturn:
    sys.exit(128 + number)


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m demo",
        description="Fine-tune a pretrained language model with LoRA on the source code of Python's standard library: "
        "first on one node alone, then on nodes that split the same job. Every node is a process with one thread.",
    )
    parser.add_argument(
        "--nodes", type=int, default=2, help="number of nodes that split the job (default: %(default)s)"
    )
    parser.add_argument("--seeds", default="0", help="comma-separated random seeds (default: %(default)s)")
    parser.add_argument("--mailbox", help="URL of an empty directory or bucket prefix (default: a temporary directory)")
    parser.add_argument(
        "--out", type=Path, default=Path("demo-out"), help="folder for the plot and the logs (default: %(default)s)"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to this file")
    parser.add_argument("--churn", action="store_true", help="add a run in which a node joins late and one is killed")
    add_settings(parser)
    return parser


def _validate_options(options: argparse.Namespace) -> tuple[int, ...]:
    """Create the output folders and return the seeds. Raises :class:`ConfigurationError` for invalid options."""
    try:
        seeds = tuple(dict.fromkeys(int(seed) for seed in options.seeds.split(",")))
    except ValueError:
        raise ConfigurationError(
            f"--seeds {options.seeds!r} is not a list of whole numbers.", "Write --seeds 0,1,2."
        ) from None
    if options.mailbox is not None:
        asyncio.run(check_unused(options.mailbox))
    if not 2 <= options.nodes <= MAX_NODES:
        raise ConfigurationError(f"The demo can't merge {options.nodes} nodes.", f"Use --nodes from 2 to {MAX_NODES}.")
    try:
        for folder in (options.out, *([options.json.parent] if options.json else [])):
            folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigurationError(
            f"The folder {error.filename} can't be created: {error.strerror}.", "Use another folder."
        ) from error
    return seeds


def _make_setup(settings: Settings, scorer: Scorer, nodes: int, mailbox: str) -> Setup:
    """Count the untrained model's parameters and measure its loss, for the report."""
    trained = sum(map(Tensor.numel, scorer.model.trained.values()))
    total = sum(map(Tensor.numel, scorer.model.parameters()))
    return Setup(settings, nodes, total, trained, scorer.score({}), mailbox)


@contextmanager
def _provide_mailbox(url: str | None) -> Iterator[str]:
    """Yield the mailbox's URL: ``url`` if it is given, or else a temporary directory that is deleted afterwards."""
    if url is not None:
        yield url if "://" in url else Path(url).expanduser().absolute().as_uri()  # nodes start in other folders
        return
    with tempfile.TemporaryDirectory(prefix="gradientmail-demo-", ignore_cleanup_errors=True) as folder:
        yield Path(folder).as_uri()


def _describe_setup(setup: Setup, corpus: Corpus) -> str:
    cores = os.cpu_count() or 1
    crowded = f"\nWith {cores} cores for {setup.nodes} nodes, they slow each other down." if cores < setup.nodes else ""
    return (
        f"{describe_model(setup)} learns the source code of Python's standard library.\n"
        f"{corpus.files[1]} files are held out. Before training, the loss on them is {setup.initial_loss:.3f}.\n"
        f"The job has {setup.settings.steps} steps. Each node is a process with one thread.{crowded}"
    )


def _run_experiments(runner: ExperimentRunner, seeds: Sequence[int], mailbox: str, with_churn: bool) -> Results:
    """For each seed, train one node alone and then several together. ``with_churn`` adds a join and a kill."""
    terminal = runner.terminal
    alone = []
    merged = []
    churn = None
    for seed in seeds:
        terminal.print_text(f"\nOne node alone, seed {seed}: python -m demo.node")
        alone.append(runner.run_alone(seed))
        hosts = ",".join(node_names(runner.nodes)[1:])
        terminal.print_text(
            f"\n{runner.nodes} nodes, seed {seed}: gradientmail run --on {hosts} -- python -m demo.node"
        )
        terminal.print_text("Here, a stand-in for ssh runs the hosts on this computer.")
        merged.append(runner.run_merged(seed, join_url(mailbox, f"seed-{seed}")))
    if with_churn:
        terminal.print_text(f"\n{runner.nodes} nodes, one more joins late, one is killed, seed {seeds[0]}")
        churn = runner.run_churn(seeds[0], join_url(mailbox, CHURN))
    return Results(tuple(alone), tuple(merged), churn, terminal.seconds)


def _write_results(setup: Setup, results: Results, options: argparse.Namespace, terminal: Terminal) -> None:
    plot = options.out / "demo.png"
    draw(setup, results, plot)
    terminal.print_text(f"Plot: {plot.resolve()}")
    if options.json is not None:
        options.json.write_text(json.dumps(as_json(setup, results), indent=1) + "\n", encoding="utf-8")
        terminal.print_text(f"Results: {options.json.resolve()}")
    terminal.print_text(f"The demo took {terminal.seconds:.0f} s.")


if __name__ == "__main__":
    sys.exit(main())
