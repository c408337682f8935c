"""One node of the demo: trains the model and prints :mod:`demo.messages`.

    python -m demo.node --name a --on b

The only difference between training alone and training with others is the strategy passed to the trainer. Without
``--on`` and ``--mailbox``, the same model trains on the same data in plain Lightning.
"""

import argparse
import logging
import os
import sys
import time
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields

import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from lightning.pytorch.strategies import Strategy
from torch import Tensor
from torch.utils.data import DataLoader

from demo.corpus import Windows
from demo.messages import Ended, Evaluated, Message, Notice, Started, Stepped, to_line
from demo.model import LanguageModel, held_out_loss
from demo.settings import LEASE_TIMEOUT_SECONDS, Settings, add_settings, settings_from
from demo.stand_in_hosts import HOST_FOLDER
from gradientmail_core.errors import GradientMailError
from gradientmail_core.events import NodeAppeared, NodeGone
from gradientmail_lightning import GradientMailStrategy, Hosts


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """Options of one node. See ``python -m demo.node --help``."""

    name: str
    seed: int
    on: str | None
    mailbox: str | None
    nodes: int
    late: bool
    curve: bool


def train(settings: Settings, options: NodeOptions) -> None:
    """Train until the job's ``settings.steps`` steps are done, by this node or by others."""
    seed_everything(options.seed, verbose=False)
    model = settings.make_model()
    windows = Windows(settings.read_training_text(), settings.context + 1)
    reporter = ProgressReporter(model, settings.evaluate_every if options.curve else None)
    trainer = Trainer(
        max_steps=settings.steps,
        strategy=make_strategy(settings, options),
        callbacks=[reporter],
        accelerator="cpu",
        devices=1,
        gradient_clip_val=1.0,
        log_every_n_steps=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    if options.late:
        sys.stdin.readline()
    reporter.start_clock()
    trainer.fit(model, DataLoader(windows, settings.batch, shuffle=True))
    reporter.report_end(settings.steps)
    is_host = getattr(trainer.strategy, "node", options.name) != options.name
    if options.curve and not is_host:
        reporter.report_curve(settings.sample_held_out())


def make_strategy(settings: Settings, options: NodeOptions) -> Strategy | str:
    """Return the strategy that starts the hosts, or that joins the run in the mailbox, or Lightning's own."""
    if options.on is not None:
        # These hosts are this computer, so they needn't install anything. For a real one, on="gpu-2" is enough.
        hosts = Hosts(options.on, python=sys.executable, host_folder=os.path.abspath(HOST_FOLDER))
        return GradientMailStrategy(
            on=hosts, node=options.name, mailbox=options.mailbox, algorithm=settings.algorithm()
        )
    if options.mailbox is None:
        return "auto"
    return GradientMailStrategy(
        mailbox=options.mailbox,
        algorithm=settings.algorithm(),
        node=options.name,
        min_nodes=1 if options.late else options.nodes,
        lease_timeout=LEASE_TIMEOUT_SECONDS,
    )


class ProgressReporter(Callback):
    """Prints messages about the node's progress.

    Every ``copy_every`` steps, it copies the trained parameters. They are evaluated after the clock has stopped.
    """

    def __init__(self, model: LanguageModel, copy_every: int | None) -> None:
        self._model = model
        self._copy_every = copy_every
        self._copies: list[tuple[int, float, dict[str, Tensor]]] = []
        self._step = 0
        self._own_steps = 0
        self._started = 0.0

    def start_clock(self) -> None:
        """Start measuring time, before the node joins."""
        self._started = time.monotonic()

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Report that the node has joined."""
        self._step = trainer.global_step
        print_message(Started(self._step))

    def on_after_backward(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Count a step that this node has trained itself."""
        self._own_steps += 1

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: object, batch: object, batch_idx: int
    ) -> None:
        """Report the job's step, which also counts the steps of the other nodes."""
        before = self._step
        self._step = trainer.global_step
        print_message(self._make_step_message(trainer.callback_metrics))
        every = self._copy_every
        has_passed_multiple = every and before // every < self._step // every  # the job's step can jump
        if has_passed_multiple and self._step < trainer.max_steps:
            self._copy_parameters(self._step)

    def report_end(self, step: int) -> None:
        """Report that the job has ended at ``step``, and that the node has left the run."""
        self._copy_parameters(step)
        print_message(Ended(self._own_steps, self._seconds()))

    def report_curve(self, held_out: Sequence[Tensor]) -> None:
        """Report the held-out loss of each copy."""
        for step, seconds, parameters in self._copies:
            self._model.load_state_dict(parameters, strict=False)
            print_message(Evaluated(step, seconds, held_out_loss(self._model.eval(), held_out)))

    def _copy_parameters(self, step: int) -> None:
        parameters = {name: weight.detach().clone() for name, weight in self._model.trained.items()}
        self._copies.append((step, self._seconds(), parameters))

    def _seconds(self) -> float:
        return time.monotonic() - self._started

    def _make_step_message(self, metrics: Mapping[str, Tensor]) -> Stepped:
        names = ("round", "requests", "bytes_up", "bytes_down")
        rounds, requests, up, down = (int(metrics.get(f"gradientmail/{name}", 0)) for name in names)
        return Stepped(self._step, self._seconds(), float(metrics["loss"]), rounds, requests, up + down)


class LogForwarder(logging.Handler):
    """Prints the library's log as messages, except for nodes that join or leave as planned."""

    def emit(self, record: logging.LogRecord) -> None:
        """Print one log record."""
        match record.args:
            case (NodeAppeared() | NodeGone(left=True),):
                pass
            case _:
                print_message(Notice(record.getMessage()))


def print_message(message: Message) -> None:
    """Print a message for the process that started this node."""
    print(to_line(message), flush=True)


def main(argv: Sequence[str] | None = None) -> int:
    """Run one node and return the exit code. Errors are printed to standard error."""
    parser = argparse.ArgumentParser(prog="python -m demo.node", description="Train one node of the demo.")
    parser.add_argument("--name", required=True, help="the node's name")
    parser.add_argument("--on", help="comma-separated hosts that this node starts")
    parser.add_argument("--mailbox", help="URL of the run's mailbox (default: train alone)")
    parser.add_argument("--nodes", type=int, default=1, help="number of nodes that start together")
    parser.add_argument("--seed", type=int, default=0, help="(default: %(default)s)")
    parser.add_argument("--late", action="store_true", help="join once a line arrives on standard input")
    parser.add_argument("--curve", action="store_true", help="report the held-out loss over time, after the training")
    add_settings(parser)
    options = parser.parse_args(argv)
    torch.set_num_threads(1)
    configure_logging()
    try:
        train(
            settings_from(options),
            NodeOptions(**{field.name: getattr(options, field.name) for field in fields(NodeOptions)}),
        )
    except GradientMailError as error:
        print(error, file=sys.stderr)
        return 1
    return 0


def configure_logging() -> None:
    """Print the library's log as messages, and silence Lightning's hints."""
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    warnings.filterwarnings("ignore", module="lightning")
    logger = logging.getLogger("gradientmail")
    logger.setLevel(logging.INFO)
    logger.addHandler(LogForwarder())


if __name__ == "__main__":
    sys.exit(main())
