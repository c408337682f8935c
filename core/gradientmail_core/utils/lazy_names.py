"""Lets a package offer names without importing their modules, so that a command loads only what it uses."""

import importlib
from collections.abc import Callable, Mapping


def import_on_use(package: str, names: Mapping[str, str]) -> Callable[[str], object]:
    """Return a package's ``__getattr__``, which imports a name when it is first used.

    Args:
        package: The package's ``__name__``.
        names: For each module below the package, the names that it provides, separated by spaces.
    """
    modules = {name: module for module, provided in names.items() for name in provided.split()}

    def find(name: str) -> object:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f"{package}.{modules[name]}"), name)

    return find
