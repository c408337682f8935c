"""Says once how to finish sooner, if several nodes train and nothing divides the data among them."""

from gradientmail_core.events import Event, FragmentAligned, WorkRepeated


class SplitWorkHint:
    """It ``is_due`` while the nodes may repeat each other's work, and the user wasn't told so."""

    def __init__(self, *, is_due: bool) -> None:
        self.is_due = is_due

    def check(self, event: Event) -> WorkRepeated | None:
        """Return the hint if ``event`` is the first merge of several nodes."""
        if not (self.is_due and isinstance(event, FragmentAligned) and event.participants > 1):
            return None
        self.is_due = False
        return WorkRepeated(event.participants)
