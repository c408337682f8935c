"""For tests whose training step writes a record, or waits for another process."""

import traceback


def is_in_trial() -> bool:
    """Return whether the caller runs in the trial step by which machines compare themselves, which trains nothing."""
    return any(frame.f_code.co_filename.endswith("torch_trial.py") for frame, _ in traceback.walk_stack(None))
