"""Finds the objects of a class, for those that nothing else leads to: an optimizer doesn't know its schedulers."""

import gc
from typing import TypeVar

T = TypeVar("T")
FROZEN_BY_PYTHON = 10_000
"""Python 3.12 freezes a few hundred objects by itself. A program with a training framework has far more than this."""


def find_instances(*kinds: type[T]) -> list[T]:
    """Return the objects of this process that have one of these classes, or a subclass. They are written in Python."""
    classes = list(kinds)
    for kind in classes:
        classes += type.__subclasses__(kind)
    known = {id(kind) for kind in classes}
    # isinstance() would run the code of objects that override __class__, and make lazy modules load.
    # gc.get_objects() would also hold tuples that other threads are still filling, which makes these threads fail.
    # What gc.freeze() has set aside can't be searched.
    if is_frozen := has_program_frozen():
        gc.unfreeze()
    try:
        return [item for item in gc.get_referrers(*classes) if id(type(item)) in known]
    finally:
        if is_frozen:
            gc.freeze()


def has_program_frozen() -> bool:
    """Return whether the program has called ``gc.freeze()``. This visits each frozen object."""
    return gc.get_freeze_count() > FROZEN_BY_PYTHON
