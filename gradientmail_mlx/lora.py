"""``python -m gradientmail_mlx.lora``: mlx-lm's command line for fine-tuning, as a node of a run.

It accepts all options of ``mlx_lm.lora``, and those below for the run. While it runs, mlx-lm's ``train`` is replaced by
:func:`gradientmail_mlx.train`.
"""

import argparse
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final

from mlx_lm import lora as mlx_lora

from gradientmail_core import GradientMailError
from gradientmail_core.plugin import (
    ENV_PREFIX,
    read_options,
)
from gradientmail_mlx.training import train

FAILED = 1
INTERRUPTED = 130

_OPTIONS: Final[Mapping[str, str]] = {
    "mailbox": "URL of the bucket or directory that the nodes share: s3://bucket/run, file:///shared/run",
    "node": "name of this node (default: host name and a random suffix)",
    "syncer": "name of the only node that merges, the same on every node; for stores without conditional writes",
    "role": "both, learner (never merges for others), or either (pauses training while elected to merge for all)",
    "remote-checkpoint-every": "save the whole training state to the mailbox every so many steps",
    "sync-every": "optimizer steps between two merges of the same fragment",
    "fragments": "number of parts in which the model is merged, one after the other",
    "overlap-steps": "steps to train while a merge is in progress; null for no limit",
    "quorum-size": "snapshots that must arrive before a merge",
    "grace-seconds": "seconds to wait for more snapshots after that; null for a time that adapts",
    "delta-codec": "number format of uploads: BF16, F8_E4M3, INT8, F4, ...",
    "global-batch-size": "rows that all nodes together train on in one step",
}
"""Options with a value in the environment. Their names there are ``GRADIENTMAIL_MAILBOX`` and so on."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run mlx-lm's fine-tuning command as a node of a run, and return the exit code.

    ``arguments`` is the command line (default: that of the process).
    """
    parser = _build_parser()
    options, mlx_arguments = parser.parse_known_args(arguments)
    if options.help:
        print(parser.format_help(), "\nOptions of mlx_lm.lora:\n", mlx_lora.build_parser().format_help(), sep="\n")
        return 0
    try:
        with (
            _replace_attribute(mlx_lora, "train", _make_train(options, mlx_arguments)),
            _replace_attribute(sys, "argv", ["mlx_lm.lora", *mlx_arguments]),
        ):
            mlx_lora.main()
    except GradientMailError as error:
        print(f"gradientmail_mlx.lora: {error}", file=sys.stderr)
        return FAILED
    except KeyboardInterrupt:
        print("\ninterrupted", file=sys.stderr)
        return INTERRUPTED
    return 0


def _build_parser() -> argparse.ArgumentParser:
    """Return the parser for the options of the run. mlx-lm parses all other options."""
    parser = argparse.ArgumentParser(
        prog="python -m gradientmail_mlx.lora",
        description="Fine-tune a model with mlx_lm.lora, together with other machines. Options can also be set in the "
        f"environment: {ENV_PREFIX}MAILBOX, {ENV_PREFIX}SYNC_EVERY and so on.",
        allow_abbrev=False,
        add_help=False,
    )
    parser.add_argument("-h", "--help", action="store_true", help="show this help, and the options of mlx_lm.lora")
    for name, description in _OPTIONS.items():
        parser.add_argument(f"--{name}", help=description)
    parser.add_argument(
        "--split-work",
        action=argparse.BooleanOptionalAction,
        help="share the iterations among the machines to finish sooner (default), or make all on each",
    )
    parser.add_argument("--min-nodes", type=int, default=1, help="wait for this many nodes before training starts")
    parser.add_argument("--max-batch-size", type=int, help="with --global-batch-size, the most rows of an iteration")
    return parser


def _make_train(options: argparse.Namespace, mlx_arguments: Sequence[str]) -> object:
    """Return the function that replaces mlx-lm's ``train``, with the run's settings from options and environment.

    Wrong settings raise here, before a model is loaded.
    """
    if "--test" in mlx_arguments and "--train" not in mlx_arguments:
        return mlx_lora.train  # only evaluates, so no mailbox is needed
    values = {name.replace("-", "_"): getattr(options, name.replace("-", "_")) for name in _OPTIONS}
    environment = {
        **os.environ,
        **{ENV_PREFIX + name.upper(): text for name, text in values.items() if text is not None},
    }
    return partial(
        train,
        **read_options(environment, options.split_work),
        min_nodes=options.min_nodes,
        max_batch_size=options.max_batch_size,
    )


@contextmanager
def _replace_attribute(owner: object, name: str, value: object) -> Iterator[None]:
    """Within this context, the attribute ``name`` of ``owner`` is ``value``."""
    previous = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, previous)


if __name__ == "__main__":
    sys.exit(main())
