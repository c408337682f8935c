"""The demo's settings: model, optimizer and merging, with a command-line flag for each field."""

import argparse
from dataclasses import dataclass, fields

from demo.model import LanguageModel, ModelSize
from gradientmail_core.algorithms.diloco import DiLoCo

LEASE_TIMEOUT_SECONDS = 6.0

HELP = {
    "steps": "optimizer steps of each node",
    "batch": "windows per batch",
    "context": "bytes per window",
    "width": "width of the model, a multiple of 32",
    "layers": "number of transformer blocks",
    "lr": "learning rate of AdamW, the inner optimizer",
    "lr_warmup": "steps until the learning rate reaches --lr",
    "sync_every": "steps between two merges of a fragment",
    "fragments": "number of parts of the model that are merged in turn",
    "evaluate_every": "steps between two evaluations",
    "evaluation_windows": "held-out windows per evaluation",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Settings of every node, whether it trains alone or with others.

    ``lr`` was tuned for one node alone.
    """

    steps: int = 240
    batch: int = 8
    context: int = 64
    width: int = 160
    layers: int = 4
    lr: float = 1e-3
    lr_warmup: int = 20
    sync_every: int = 20
    fragments: int = 1
    evaluate_every: int = 40
    evaluation_windows: int = 128

    @property
    def size(self) -> ModelSize:
        """The model's size. Raises :class:`ConfigurationError` if it is impossible."""
        return ModelSize(self.width, self.layers, self.context)

    def algorithm(self, nodes: int) -> DiLoCo:
        """DiLoCo with a barrier: every round waits for all live nodes, and training waits for every round.

        Raises :class:`ConfigurationError` for impossible settings.
        """
        return DiLoCo(
            sync_every=self.sync_every,
            fragments=self.fragments,
            overlap_steps=0,
            follow=False,
            quorum_size=nodes + 1,  # one more node joins late
        )

    def model(self) -> LanguageModel:
        """A new model, initialized from torch's global random generator."""
        return LanguageModel(self.size, self.lr, self.lr_warmup)

    def arguments(self) -> list[str]:
        """Command-line flags for these settings; :func:`settings_from` reads them."""
        return [f"{_flag(field.name)}={getattr(self, field.name)!r}" for field in fields(self)]


def add_settings(parser: argparse.ArgumentParser) -> None:
    """Add a flag for each setting to ``parser``."""
    group = parser.add_argument_group("model and training")
    for field in fields(Settings):
        kind = type(field.default)
        group.add_argument(
            _flag(field.name), type=kind, default=field.default, help=f"{HELP[field.name]} (default: %(default)s)"
        )


def settings_from(options: argparse.Namespace) -> Settings:
    """The settings in parsed command-line options."""
    return Settings(**{field.name: getattr(options, field.name) for field in fields(Settings)})


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")
