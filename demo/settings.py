"""The demo's settings: model, optimizer and merging, with a command-line flag for each field."""

import argparse
import os
from dataclasses import dataclass, fields, replace
from typing import Any

from torch import Tensor

import gradientmail_core as gm
from demo.corpus import read_corpus, sample_windows
from demo.model import ByteGPT, LanguageModel, ModelSize
from demo.pretrained import PretrainedNetwork, tokenize
from gradientmail_core.errors import ConfigurationError

LEASE_TIMEOUT_SECONDS = 6.0
BUILT_IN = "built-in"
# More than the default job reads. Tokenizing all of the corpus would take several seconds.
TOKENIZED_BYTES = 1 << 20

HELP = {
    "model": f"name or folder of a pretrained causal language model, or {BUILT_IN}",
    "steps": "optimizer steps of the whole job; with 0, as many as take one node a good two minutes",
    "batch": "windows per batch",
    "context": "tokens per window",
    "width": "width of the built-in model, a multiple of 32; selects that model",
    "layers": "transformer blocks of the built-in model; selects that model",
    "lr": "learning rate of AdamW, the inner optimizer",
    "lr_warmup": "steps until the learning rate reaches --lr",
    "sync_every": "steps between two merges of a fragment; with 0, the run chooses",
    "fragments": "number of parts of the model that are merged in turn; with 0, the run chooses",
    "curve_points": "points of the loss curve",
    "evaluation_windows": "held-out windows per evaluation",
}
CHOSEN_BY_THE_RUN = ("sync_every", "fragments")


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Settings of every node, whether it trains alone or with others.

    ``lr`` was tuned for one node alone. Raises :class:`ConfigurationError` for negative or empty sizes.
    """

    model: str = "distilbert/distilgpt2"
    steps: int = 0
    batch: int = 1
    context: int = 48
    width: int = 160
    layers: int = 4
    lr: float = 2e-3
    lr_warmup: int = 20
    sync_every: int = 0
    fragments: int = 0
    curve_points: int = 4
    evaluation_windows: int = 32

    def __post_init__(self) -> None:
        for field in fields(self):
            value = getattr(self, field.name)
            may_be_zero = field.name in (*CHOSEN_BY_THE_RUN, "lr_warmup", "steps")
            if field.name != "model" and not (value > 0 or (value == 0 and may_be_zero)):
                raise ConfigurationError(f"{_flag(field.name)} is {value}.", "Use a number above 0.")

    @property
    def is_pretrained(self) -> bool:
        return self.model != BUILT_IN

    def algorithm(self) -> "gm.DiLoCo":
        """Return the DiLoCo settings: the library's defaults, unless ``sync_every`` or ``fragments`` is set.

        Raises :class:`ConfigurationError` for impossible values.
        """
        return gm.DiLoCo(**self._merge_settings)

    def variables(self) -> dict[str, str]:
        """Return the same settings as variables for ``gradientmail run``."""
        return {f"GRADIENTMAIL_{name.upper()}": str(value) for name, value in self._merge_settings.items()}

    @property
    def _merge_settings(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in CHOSEN_BY_THE_RUN if getattr(self, name)}

    def make_model(self) -> LanguageModel:
        """A new model. Weights that aren't pretrained come from torch's global random generator."""
        if self.is_pretrained:
            return LanguageModel(PretrainedNetwork(self.model), self.lr, self.lr_warmup)
        return LanguageModel(ByteGPT(ModelSize(self.width, self.layers, self.context)), self.lr, self.lr_warmup)

    def read_training_text(self) -> Tensor:
        """The tokens to train on."""
        return self._tokenize(read_corpus().train)

    def sample_held_out(self) -> list[Tensor]:
        """The held-out windows on which every loss of the demo is measured."""
        text = self._tokenize(read_corpus().held_out)
        return sample_windows(text, self.context + 1, self.evaluation_windows, min(4, self.evaluation_windows))

    def arguments(self) -> list[str]:
        """Command-line flags for these settings; :func:`settings_from` reads them."""
        settings = replace(self, model=os.path.abspath(self.model)) if os.path.isdir(self.model) else self
        return [f"{_flag(field.name)}={getattr(settings, field.name)}" for field in fields(self)]

    def _tokenize(self, text: Tensor) -> Tensor:
        return tokenize(self.model, text[:TOKENIZED_BYTES]) if self.is_pretrained else text


BUILT_IN_SETTINGS = Settings(model=BUILT_IN, batch=8, context=64, lr_warmup=80, evaluation_windows=128)


def add_settings(parser: argparse.ArgumentParser) -> None:
    """Add a flag for each setting to ``parser``."""
    group = parser.add_argument_group("model and training")
    for field in fields(Settings):
        built_in = getattr(BUILT_IN_SETTINGS, field.name)
        other = "" if built_in in (field.default, BUILT_IN) else f"; built-in model: {built_in}"
        text = f"{HELP[field.name]} (default: {field.default}{other})"
        group.add_argument(_flag(field.name), type=type(field.default), help=text)


def settings_from(options: argparse.Namespace, model: str | None = None) -> Settings:
    """Build the settings from parsed command-line options. Missing values get the defaults of the chosen model.

    Args:
        model: Overrides the model that the options name or imply.
    """
    flags = {field.name: getattr(options, field.name) for field in fields(Settings)}
    overrides = {name: value for name, value in flags.items() if value is not None}
    implied_model = BUILT_IN if overrides.keys() & {"width", "layers"} else Settings().model
    overrides["model"] = model or overrides.get("model", implied_model)
    return replace(BUILT_IN_SETTINGS if overrides["model"] == BUILT_IN else Settings(), **overrides)


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")
