"""Changes a trainer's objects for a moment."""

from collections.abc import Iterator
from contextlib import contextmanager


def do_nothing(*_: object, **__: object) -> None:
    """Stands in for a hook that is held back."""


@contextmanager
def replacing(owner: object, **values: object) -> Iterator[None]:
    """Within this context, ``owner`` has these attributes or methods. Its class stays as it is."""
    own = vars(owner)
    before = {name: own[name] for name in values if name in own}
    own.update(values)
    try:
        yield
    finally:
        for name in values:
            own.pop(name, None)
        own.update(before)
