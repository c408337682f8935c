"""Prints the plugin's messages through Lightning's logger."""

import logging
from typing import TYPE_CHECKING

from gradientmail_core.plugin import print_records_as_messages

if TYPE_CHECKING:
    from lightning.pytorch.strategies import Strategy


class Messages:
    """Logs the messages of a strategy, with the prefix ``GradientMail:``.

    Args:
        strategy: Knows whether this process is the node's first one.
        namespace: The package of Lightning that the script uses: ``lightning.pytorch`` or ``pytorch_lightning``.
    """

    def __init__(self, strategy: "Strategy", namespace: str) -> None:
        self._strategy = strategy
        self._namespace = namespace

    @property
    def logger(self) -> logging.Logger:
        """A child of Lightning's own logger, which prints to the terminal."""
        return print_records_as_messages(logging.getLogger(f"{self._namespace}.gradientmail"))

    def tell(self, text: str) -> None:
        """Log a warning on the node's first process. Does nothing on the other processes."""
        if self._strategy.is_global_zero:
            self.warn(text)

    def warn(self, text: str) -> None:
        """Log a warning on each process that calls this method."""
        self.logger.warning("GradientMail: %s", text)

    def info(self, text: str) -> None:
        """Log a message with the level INFO on each process that calls this method."""
        self.logger.info("GradientMail: %s", text)
