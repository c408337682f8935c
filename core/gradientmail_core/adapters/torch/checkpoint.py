"""Save and load the complete training state of a PyTorch trainer: module, optimizer, random generators and others.

Frozen parameters are not saved: they are the same on every node, and the base model of an adapter is much larger than
the adapter. Nothing is pickled.
"""

import random
from collections.abc import Iterable
from typing import Protocol, cast

import numpy as np
import torch
from torch import Tensor

from gradientmail_core.adapters.objects.packed_state import load_value, save_values
from gradientmail_core.adapters.torch.deepspeed import is_managed
from gradientmail_core.adapters.torch.device_copies import overwrite
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.saved_state import SavedState


class Stateful(Protocol):
    """A scheduler, sampler or other object whose state consists of numbers, text, tensors, lists and dictionaries."""

    def state_dict(self) -> dict[str, object]:
        """Return the object's state, to be saved in a checkpoint."""
        ...

    def load_state_dict(self, state_dict: dict[str, object]) -> object: ...


class TorchCheckpoint:
    """Saves and loads a PyTorch training state, for ``Session(remote_checkpoint=...)``.

    The state has the module's trainable parameters and buffers, the optimizer, and the global random generators.
    ``others`` are further objects to save, such as a scheduler or a data stream.
    """

    def __init__(
        self, module: torch.nn.Module, optimizer: torch.optim.Optimizer | None = None, **others: Stateful
    ) -> None:
        self._parts: dict[str, Stateful] = {"module": ModuleState(module), **others}
        if optimizer is not None:
            self._parts["optimizer"] = OptimizerState(optimizer)

    def save(self) -> SavedState:
        """Return a copy of the module's, the optimizer's, the random generators' and the other state in host memory."""
        states = {name: part.state_dict() for name, part in self._parts.items()}
        return save_values(states | {"random": get_random_state()})

    def load(self, state: SavedState) -> None:
        """Restore the module, the optimizer, the random generators and the other objects from a saved state.

        Raises :class:`ConfigurationError` if the state is damaged or from a different program.
        """
        differing = sorted(self._parts.keys() ^ (state.plain.keys() - {"random"}))
        if differing:
            raise ConfigurationError(
                f"The remote checkpoint was saved by a different program: {', '.join(differing)} don't match.",
                "Start the program that saved it, or use another node name.",
            )
        try:
            self._load_parts(state)
        except ConfigurationError:
            raise
        except (LookupError, TypeError, ValueError, RuntimeError) as problem:
            raise ConfigurationError(
                f"The remote checkpoint is damaged ({type(problem).__name__}: {problem!s:.200}).",
                "Use another node name to start without it.",
            ) from problem

    def _load_parts(self, state: SavedState) -> None:
        """Load the saved state into each object and the random generators, after checking the optimizer."""
        parts = {name: load_value(state, name) for name in self._parts}
        for name, part in self._parts.items():
            if isinstance(part, OptimizerState):
                part.check_matches(parts[name])
        for name, part in self._parts.items():
            part.load_state_dict(parts[name])
        set_random_state(load_value(state, "random"))


class ModuleState:
    """Saves and loads a module's ``state_dict`` without its frozen parameters.

    Raises :class:`ConfigurationError` for a module that DeepSpeed has sharded.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        if any(map(is_managed, module.parameters())):
            raise ConfigurationError("Remote checkpoints don't support DeepSpeed.", "Save checkpoints on disk instead.")
        self._module = module

    def state_dict(self) -> dict[str, object]:
        """Return the trainable parameters and all buffers."""
        names = trainable_state_names(self._module)
        return {name: value for name, value in self._module.state_dict().items() if name in names}

    def load_state_dict(self, state_dict: dict[str, object]) -> None:
        """Load the trainable parameters and buffers. Raises :class:`ConfigurationError` if their names don't match."""
        check_state_names(self._module, state_dict)
        self._module.load_state_dict(state_dict, strict=False)


class OptimizerState:
    """Saves and loads an optimizer's state, with its class name and group sizes.

    These are checked when the state is loaded, because PyTorch silently accepts the state of another optimizer.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer

    def state_dict(self) -> dict[str, object]:
        """Return the optimizer's ``state_dict`` under ``"state"``, beside its class name and group sizes."""
        return {**self.describe(), "state": self._optimizer.state_dict()}

    def describe(self) -> dict[str, object]:
        """Return the name of the optimizer's class and the number of parameters in each group."""
        groups = [len(group["params"]) for group in self._optimizer.param_groups]
        return {"kind": type(self._optimizer).__name__, "groups": groups}

    def check_matches(self, state_dict: dict[str, object]) -> None:
        """Raise :class:`ConfigurationError` if the state is from another optimizer class, or has other group sizes."""
        expected = self.describe()
        for label, name in (("optimizers", "kind"), ("parameter groups", "groups")):
            if state_dict.get(name) != expected[name]:
                raise ConfigurationError(
                    f"The remote checkpoint has other {label} than this program: "
                    f"{state_dict.get(name)} instead of {expected[name]}.",
                    "Start the program that saved it, or use another node name.",
                )

    def load_state_dict(self, state_dict: dict[str, object]) -> None:
        """Load the optimizer's state. Raises :class:`ConfigurationError` if it belongs to a different optimizer."""
        self.check_matches(state_dict)
        self._optimizer.load_state_dict(cast("dict[str, object]", state_dict["state"]))
        quantize_state(self._optimizer)


def quantize_state(optimizer: torch.optim.Optimizer) -> None:
    """Give the moments of torchao's low-bit optimizers their small format again, after they were loaded as floats."""
    make_buffer = getattr(optimizer, "_new_buffer", None)
    if make_buffer is None:
        return
    for parameter, state in optimizer.state.items():
        for name in state.keys() & {"exp_avg", "exp_avg_sq", "max_exp_avg_sq"}:
            values = state[name]
            state[name] = make_buffer(parameter, name == "exp_avg")
            overwrite(state[name], values)


def trainable_state_names(module: torch.nn.Module) -> frozenset[str]:
    """Return the names of the trainable parameters and all buffers in the module's ``state_dict``."""
    parameters = module.named_parameters(remove_duplicate=False)
    names = {name for name, parameter in parameters if parameter.requires_grad}
    names |= {name for name, _ in module.named_buffers(remove_duplicate=False)}
    return frozenset(names & {*module.state_dict()})


def check_state_names(module: torch.nn.Module, names: Iterable[str]) -> None:
    """Raise :class:`ConfigurationError` unless ``names`` are exactly the module's trainable parameters and buffers."""
    differing = sorted(trainable_state_names(module).symmetric_difference(names))
    if differing:
        raise ConfigurationError(
            f"The remote checkpoint was saved by a different model: {', '.join(differing[:5])} don't match.",
            "Use the same model, or another node name.",
        )


def get_random_state() -> dict[str, object]:
    """Return the state of the global random generators of Python, numpy and torch."""
    numpy: tuple[object, ...] = np.random.get_state(legacy=True)  # type: ignore[assignment]  # typed with a dictionary
    return {
        "python": random.getstate(),
        "numpy": numpy,
        "cpu": torch.get_rng_state(),
        "cuda": torch.cuda.get_rng_state_all() if torch.cuda.is_available() else [],
        **({"mps": torch.mps.get_rng_state()} if torch.backends.mps.is_available() else {}),
    }


def set_random_state(state: object) -> None:
    """Restore the global random generators of Python, numpy and torch from a result of :func:`get_random_state`.

    CUDA's are restored only if the number of GPUs is the same.
    """
    match state:
        case {"cpu": Tensor() as cpu, "cuda": list() as cuda}:
            torch.set_rng_state(cpu)
            if cuda and len(cuda) == torch.cuda.device_count():
                torch.cuda.set_rng_state_all(cuda)
    match state:
        case {"mps": Tensor() as mps} if torch.backends.mps.is_available():
            torch.mps.set_rng_state(mps)
    match state:
        case {"python": tuple() as python, "numpy": tuple() as numpy}:
            random.setstate(python)
            np.random.set_state(numpy)
