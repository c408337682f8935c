"""The plugin that Axolotl loads through an entry point. It does nothing unless the config has the key ``gradientmail``.

    gradientmail:
      "on": gpu-2

The key holds arguments of :class:`GradientMailCallback`, or just a mailbox's URL.
"""

import inspect
from collections.abc import Mapping
from typing import Any

from axolotl.integrations.base import BasePlugin
from pydantic import BaseModel
from transformers import Trainer

from gradientmail_core import ConfigurationError
from gradientmail_core.plugin import ENV_PREFIX, algorithm_from_settings
from gradientmail_hf.callback import GradientMailCallback
from gradientmail_hf.launched import has_callback


class GradientMailArgs(BaseModel):
    """The key ``gradientmail`` of Axolotl's config: a mailbox's URL, a switch, or the callback's arguments."""

    gradientmail: str | bool | dict[str | bool, Any] | None = None


class GradientMailPlugin(BasePlugin):  # type: ignore[misc]  # the base is untyped
    """Adds a :class:`GradientMailCallback` to Axolotl's trainer, if the config asks for one."""

    def get_input_args(self) -> str:
        """Return the import path of the model that adds the key ``gradientmail`` to Axolotl's config."""
        return f"{__name__}.{GradientMailArgs.__name__}"

    def register(self, cfg: Mapping[str, Any]) -> None:
        """Raise :class:`ConfigurationError` for wrong settings, before the model is loaded."""
        make_callback(cfg)

    def post_trainer_create(self, cfg: Mapping[str, Any], trainer: Trainer) -> None:
        """Attach the callback that the config asks for, unless the trainer has one already."""
        if has_callback(trainer):
            return
        callback = make_callback(cfg)
        if callback is not None:
            callback.attach(trainer)


def make_callback(config: Mapping[str, Any]) -> GradientMailCallback | None:
    """Return the callback that an Axolotl config asks for, by its key ``gradientmail`` or by naming this plugin.

    Settings that the config lacks come from the environment. Returns None if the config doesn't ask for the callback.

    Raises:
        ConfigurationError: The config has a secret, or an unknown or invalid setting.
    """
    section = config.get("gradientmail")
    if section is False:
        return None
    if section is None and not any(__name__ in name for name in config.get("plugins") or ()):
        return None

    settings: dict[str, Any] = {}
    if isinstance(section, Mapping):
        settings = dict(section)
    elif isinstance(section, str):
        settings = {"mailbox": section}
    # YAML reads the bare word `on` as true, also as a key. Axolotl's JSON copy of the config makes that a text.
    settings = {"on" if str(name).lower() == "true" else name: value for name, value in settings.items()}

    if "secret" in settings:
        raise ConfigurationError(
            "Axolotl copies its config into logs and model cards, so it can't hold the secret.",
            f"Set {ENV_PREFIX}SECRET instead.",
        )
    known = inspect.signature(GradientMailCallback).parameters.keys() - {"secret", "tokens", "callbacks"}
    if unknown := settings.keys() - known:
        raise ConfigurationError(
            f"gradientmail has no setting {', '.join(sorted(unknown))}.",
            f"Its settings are {', '.join(sorted(known))}.",
        )

    if "algorithm" in settings:
        settings["algorithm"] = algorithm_from_settings(settings["algorithm"])
    return GradientMailCallback(**settings)
