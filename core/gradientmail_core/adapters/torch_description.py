"""The description of a PyTorch model, which nodes compare when they join."""

from collections.abc import Collection, Mapping
from dataclasses import replace

from torch import nn

from gradientmail_core.adapters.compared_configuration import describe_parts, find_inactive_adapters
from gradientmail_core.adapters.torch_parameter_names import find_modules, strip_attribute_prefix
from gradientmail_core.protocol.description_record import Description, FrozenKind, FrozenTensor


def describe_module(
    module: nn.Module,
    attribute: str | None,
    frozen: Mapping[str, FrozenTensor],
    *,
    copies: Collection[str],
    lookalikes: Collection[str],
) -> Description:
    """Return the configuration of ``module``, and its ``frozen`` tensors, each with its kind."""
    parts = [(strip_attribute_prefix(attribute, path), part) for part, path in find_modules(module)]
    inactive = {name for _, part in parts for name in find_inactive_adapters(part)}
    adapters = {name for _, part in parts for name in vars(part).get("peft_config") or ()}

    def classify(name: str) -> FrozenKind:
        words = name.split(".")
        if (adapters - inactive).intersection(words):
            return "base"
        if name in copies:
            return "copy"
        return "extra" if name in lookalikes or inactive.intersection(words) else "base"

    tensors = {name: replace(tensor, kind=classify(name)) for name, tensor in frozen.items()}
    return Description(tensors, describe_parts(parts))
