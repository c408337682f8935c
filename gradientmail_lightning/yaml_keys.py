"""Lets the YAML of ``LightningCLI`` have the key ``on`` without quotes."""

import functools
from importlib import import_module
from importlib.util import find_spec


def accept_bare_on() -> None:
    """Make jsonargparse take the key ``True`` for ``"on"``.

    YAML reads the bare word ``on`` as true, also as a key. jsonargparse rejects such a key, so this changes nothing
    that has worked. It does so before it imports the strategy's class, so the script must import this package itself.
    """
    if find_spec("jsonargparse") is None:
        return
    namespace = import_module("jsonargparse").Namespace
    set_item = namespace.__setitem__

    @functools.wraps(set_item)
    def set_item_or_on(self: object, key: object, value: object) -> None:
        set_item(self, "on" if key is True else key, value)

    namespace.__setitem__ = set_item_or_on
