"""Stops a loop that would train a new model from the weights of this process's earlier one.

Joining replaces a model's weights with the run's. In cross-validation or a sweep at one mailbox, that spoils every
result but the first. A program may also join only to read the merged model, so the error comes with the first step.
"""

import os
import weakref

from gradientmail_core.adapters import framework_of
from gradientmail_core.engine.same_model import JOIN_ANYWAY
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import suggest_url
from gradientmail_core.session.environment_variables import read_switch
from gradientmail_core.session.notebook_reruns import find_module
from gradientmail_core.session.several_models_in_one_process import Samples, is_reset
from gradientmail_core.tensors.model import Model

_TRAINED: dict[str, tuple[Samples, Samples]] = {}
"""The weights before and after the finished trainings of this process, by run."""
_EXEMPT: "weakref.WeakSet[Model]" = weakref.WeakSet()


def allow_new_model(model: Model) -> None:
    """Note that an integration has chosen the run for ``model``."""
    _EXEMPT.add(model)


class NewModelGuard:
    """Watches a session of ``model``. A fixed ``node`` name says that this node returns to its run on purpose."""

    def __init__(self, model: Model, node: str | None) -> None:
        self._model, self._node = model, node
        self._run = self._spoiled_url = ""
        self._own: Samples = {}
        self._first: Samples = {}

    def before_join(self) -> None:
        """Look at the weights that the program has given the model."""
        self._own = self._sample() if _TRAINED else {}

    def after_join(self, run: str, url: str, *, is_resumed: bool) -> None:
        """Note that the model has got the weights of ``run``."""
        earlier = _TRAINED.get(run)
        self._run, self._first = run, earlier[0] if earlier is not None else self._sample()
        # A mailbox in memory is there to let one process act as several nodes.
        if earlier is not None and is_reset(*earlier, self._own) and not (is_resumed or url.startswith("memory:")):
            self._spoiled_url = "" if read_switch(JOIN_ANYWAY, os.environ) else url

    def check_step(self) -> None:
        """Raise :class:`ConfigurationError` if the step has continued another model's training."""
        if url := self._spoiled_url:
            raise ConfigurationError(
                f"This model is new, but joining gave it the weights that this program has trained before at {url}.",
                f"Give each model its own mailbox, for example {suggest_url(url)}. To continue that training, call "
                f"load_latest(model, mailbox=...) before you join, or set {JOIN_ANYWAY}=1.",
            )

    def finish(self) -> None:
        """Note that the session has ended with the merged model."""
        if self._first:
            _TRAINED[self._run] = self._first, self._sample()

    def _sample(self) -> Samples:
        adapter = getattr(self._model, "mirrored", self._model)
        module = find_module(adapter)
        if module is None or self._node is not None or self._model in _EXEMPT:
            return {}
        # The core has to work without these frameworks.
        if framework_of(adapter) == "torch":
            from gradientmail_core.adapters import torch_reinitialized

            return torch_reinitialized.sample_weights(module)  # type: ignore[arg-type]  # the adapter's own
        if framework_of(adapter) == "mlx":
            from gradientmail_core.adapters import mlx_reinitialized

            return mlx_reinitialized.sample_weights(module)  # type: ignore[arg-type]  # the adapter's own
        return {}
