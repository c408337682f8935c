"""The demo's training script. It is plain Lightning, and prints :mod:`demo.messages`.

    python -m demo.node                              # alone
    gradientmail run --on b -- python -m demo.node   # on two machines

With ``--mailbox``, it joins a run that other nodes join by themselves.
"""

import argparse
import logging
import sys
import time
import warnings
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Final

import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from lightning.pytorch.strategies import Strategy
from torch import Tensor
from torch.utils.data import DataLoader

from demo.corpus import Windows
from demo.messages import Ended, Message, Notice, Started, Stepped, to_line
from demo.model import LanguageModel
from demo.settings import LEASE_TIMEOUT_SECONDS, Settings, add_settings, settings_from
from gradientmail_core.errors import GradientMailError

TOKENS: Final = "tokens.pt"
"""The file with the training text."""
COPIES: Final = "copies.pt"
"""The file with the result: for some steps, the step, its time since 1970, and the trained parameters."""


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """Options of one node. See ``python -m demo.node --help``."""

    name: str
    seed: int
    mailbox: str | None
    nodes: int
    late: bool
    save: bool


def train(settings: Settings, options: NodeOptions) -> None:
    """Train until the job's ``settings.steps`` steps are done, by this node or by others."""
    seed_everything(options.seed, verbose=False)
    model = settings.make_model()
    windows = Windows(torch.load(TOKENS), settings.context + 1)
    reporter = ProgressReporter(model, max(settings.steps // settings.curve_points, 1))
    trainer = Trainer(
        max_steps=settings.steps,
        strategy=make_strategy(settings, options),
        callbacks=[reporter],
        accelerator="cpu",
        devices=1,
        gradient_clip_val=1.0,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    if options.late:
        sys.stdin.readline()
    trainer.fit(model, DataLoader(windows, settings.batch, shuffle=True))
    reporter.report_end(settings.steps)
    if options.save:
        torch.save(reporter.copies, COPIES)


def make_strategy(settings: Settings, options: NodeOptions) -> Strategy | str:
    """Return Lightning's own strategy, or the one that joins the run in the mailbox."""
    if options.mailbox is None:
        return "auto"
    from gradientmail_lightning import GradientMailStrategy

    return GradientMailStrategy(
        mailbox=options.mailbox,
        algorithm=settings.algorithm(),
        node=options.name,
        min_nodes=1 if options.late else options.nodes,
        lease_timeout=LEASE_TIMEOUT_SECONDS,
    )


class ProgressReporter(Callback):
    """Prints messages about the node's progress, and copies the trained parameters every ``copy_every`` steps."""

    def __init__(self, model: LanguageModel, copy_every: int) -> None:
        self._model = model
        self._copy_every = copy_every
        self.copies: list[tuple[int, float, dict[str, Tensor]]] = []
        self._step = 0
        self._own_steps = 0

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
        print_message(self._make_step_message(trainer))
        every = self._copy_every
        has_passed_multiple = before // every < self._step // every  # the job's step can jump
        if has_passed_multiple and self._step + every <= trainer.max_steps:
            self._copy_parameters(self._step)

    def report_end(self, step: int) -> None:
        """Report that the job has ended at ``step``, and that the node has left the run."""
        self._copy_parameters(step)
        print_message(Ended(self._own_steps))

    def _copy_parameters(self, step: int) -> None:
        parameters = {name: weight.detach().clone() for name, weight in self._model.trained.items()}
        self.copies.append((step, time.time(), parameters))

    def _make_step_message(self, trainer: Trainer) -> Stepped:
        session = getattr(trainer.strategy, "session", None)
        metrics = session.metrics() if session else {}
        names = ("round", "requests", "bytes_up", "bytes_down")
        rounds, requests, up, down = (int(metrics.get(name, 0)) for name in names)
        return Stepped(self._step, float(trainer.callback_metrics["loss"]), rounds, requests, up + down)


class LogForwarder(logging.Handler):
    """Prints the library's log as messages, except for nodes that join or leave as planned."""

    def emit(self, record: logging.LogRecord) -> None:
        """Print one log record."""
        from gradientmail_core.events import NodeAppeared, NodeGone  # the run alone doesn't load the library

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
    parser = argparse.ArgumentParser(prog="python -m demo.node", description=f"Train on the text in {TOKENS}.")
    parser.add_argument("--name", default="a", help="the node's name in the mailbox")
    parser.add_argument("--mailbox", help="URL of a run's mailbox")
    parser.add_argument("--nodes", type=int, default=1, help="number of nodes that start together")
    parser.add_argument("--seed", type=int, default=0, help="(default: %(default)s)")
    parser.add_argument("--late", action="store_true", help="join once a line arrives on standard input")
    parser.add_argument("--save", action="store_true", help=f"write the result to {COPIES}")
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
