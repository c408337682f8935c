"""The versions of the trainers whose private names the plugins use."""

import operator
import os
import re
from collections.abc import Iterable
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import Final

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.events import logger

NEWEST_TESTED: Final = {
    "accelerate": "1.16.0",
    "lightning": "2.6.6",
    "mlx": "0.32.5",
    "mlx-lm": "0.32.2",
    "pytorch-lightning": "2.6.6",
    "transformers": "5.27.1",
    "trl": "1.21.0",
}
"""As in ``requirements/dev.txt``. Even a release that only fixes faults can change which steps a trainer makes."""


def check_internals(owner: object, names: Iterable[str], package: str, oldest: str) -> None:
    """Raise :class:`ConfigurationError` unless ``owner`` has these attributes, as since the ``oldest`` version."""
    for name in names:
        try:
            operator.attrgetter(name)(owner)
        except AttributeError:
            raise ConfigurationError(
                f"GradientMail needs {name}, which this version of {package} doesn't have.",
                f"Install {package} {' to '.join(dict.fromkeys([oldest, NEWEST_TESTED[package]]))}.",
            ) from None
    warn_if_untested(package)


@cache
def warn_if_untested(package: str) -> None:
    """Say once that the package is newer than any tested: a private name can stay, and mean something else."""
    try:
        installed = version(package)
    except PackageNotFoundError:
        return
    if _read_release(installed) > _read_release(NEWEST_TESTED[package]) and os.environ.get("LOCAL_RANK", "0") == "0":
        logger.warning(
            "GradientMail: %s %s is newer than %s, the newest that was tested. Check that your script is shared right, "
            "with `gradientmail compare -- YOUR COMMAND`.",
            package,
            installed,
            NEWEST_TESTED[package],
        )


def _read_release(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", text)[:3]]
