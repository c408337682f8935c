"""Allows the optimizer step that a loop makes for an epoch's leftover batches, after the last of them."""

from contextlib import ExitStack

from gradientmail_core.session.loop.loop_followers import LoopFollowers
from gradientmail_core.session.loop.loop_state import LoopState


class LeftoverUpdate:
    """Handles one optimizer update between two epochs, while the model is held for the validation.

    A machine that has never met another one applies it, as the stock script does. On any other it changes nothing,
    because all machines validate the same model. That costs less than one step of an epoch.

    Attributes:
        is_expected: Whether the script may make that update now.
    """

    def __init__(self) -> None:
        self.is_expected = False
        self._empty_updates = ExitStack()

    def expect(self, state: LoopState, followers: LoopFollowers) -> None:
        """Allow the update until :meth:`close`. Call it when ``state`` has begun to hold the model."""
        self.is_expected = True
        if not state.holds_own:
            self._empty_updates.enter_context(followers.empty_updates())

    def note(self, state: LoopState) -> None:
        """Record that the script has made the update. A second one is an error."""
        self.is_expected = False
        state.keep_update()

    def close(self) -> None:
        """Let the optimizers train again. It is safe to call twice."""
        self.is_expected = False
        self._empty_updates.close()
