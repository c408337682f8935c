"""Logs what GradientMail itself does and says in a compared command, and lets its nodes wait for each other."""

from __future__ import annotations

import importlib
import logging
from collections.abc import Callable
from typing import Any

from .hooks import around
from .recorder import CALLED, JOINED, Recorder

PREFIX = "GradientMail: "
EXPECTED_WARNINGS = frozenset({"SessionSummary", "TooManyNodes", "RareMerges", "CheckpointOverruled"})
"""These warnings follow from the comparison's own machines and settings, so they aren't logged."""


class RunProbes:
    """Patches GradientMail itself to log its joins, merges and warnings, and to suit a short local comparison.

    ``changes`` maps a module's name to the function that patches it.
    """

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self.changes: dict[str, Callable[[Any], None]] = {
            # Machines are held while the late one starts. If that looked like a hang, it would repeat their steps.
            "gradientmail_core.job.lateness": lambda module: setattr(module, "LEAST_PATIENCE", float("inf")),
            "gradientmail_core.session.participant": self._watch_session,
            "gradientmail_core.session.driver.driver": self._watch_steps,
            "gradientmail_core.session.driver.admission": self._watch_admission,
            "gradientmail_core.sinks.console_messages": self._watch_messages,
            "gradientmail_core.events": self._watch_events,
            "gradientmail_mlx.training": self._watch_prints,
        }

    def _watch_session(self, module: Any) -> None:
        """Patch ``Participant`` to wait for the comparison's nodes, to prefer speed by default, and to log its join."""
        recorder = self._recorder

        @around(module.Participant, "__init__")
        def create(original_fn: Any, *args: Any, **options: Any) -> None:
            nodes_before, nodes_after = recorder.orders.nodes
            options["min_nodes"] = nodes_after if (recorder.fleet / CALLED).exists() else nodes_before
            default = importlib.import_module("gradientmail_core").DiLoCo(prefer="speed")
            options["algorithm"] = options.get("algorithm") or default
            original_fn(*args, **options)

        @around(module.Participant, "join")
        def join(original_fn: Any, session: Any) -> Any:
            joined = original_fn(session)
            recorder.note("join")
            if recorder.orders.is_late:
                (recorder.fleet / JOINED).touch()
            return joined

    def _watch_steps(self, module: Any) -> None:
        """Patch the job's driver to tell the recorder how far the step counter is ahead of the step that is trained."""

        @around(module.Driver, "next_turn")
        def begin(original_fn: Any, job: Any) -> Any:
            turn = original_fn(job)
            if isinstance(turn, module.Train):
                self._recorder.shift = job.position - turn.number - 1
            return turn

    def _watch_admission(self, module: Any) -> None:
        """Patch the job's admission to end the comparison of a script that only one machine may train."""

        @around(module.Admission, "keep_alone")
        def stop(original_fn: Any, admission: Any, reason: str) -> None:
            if reason and self._recorder.orders.is_shared:
                self._recorder.stop(f"Only one machine would train this script, so nothing is compared. {reason}")
            original_fn(admission, reason)

    def _watch_events(self, module: Any) -> None:
        """Patch GradientMail's events to log each merge of several nodes, and each release of claimed steps."""

        @around(module.RoundCommitted, "__init__")
        def create(original_fn: Any, event: Any, *args: Any, **kwargs: Any) -> None:
            original_fn(event, *args, **kwargs)
            if len(event.participants) > 1:
                self._recorder.note("merge")

        @around(module.JobStepsFreed, "__init__")
        def free(original_fn: Any, event: Any, *args: Any, **kwargs: Any) -> None:
            original_fn(event, *args, **kwargs)
            self._recorder.note("freed", steps=event.steps)

    def _watch_messages(self, module: Any) -> None:
        """Log GradientMail's warnings as events, whether they come from its console reporter or through ``logging``."""
        make_record = logging.getLogRecordFactory()

        @around(module.Reporter, "_describe")
        def describe(original_fn: Any, messages: Any, event: object) -> Any:
            text = original_fn(messages, event)
            if text and module.event_level(event) >= logging.WARNING and type(event).__name__ not in EXPECTED_WARNINGS:
                self._note_warning(text)
            return text

        def log(*args: Any, **kwargs: Any) -> logging.LogRecord:
            record = make_record(*args, **kwargs)
            is_ours = record.name == "gradientmail" or str(record.msg).startswith(PREFIX)
            if is_ours and record.levelno >= logging.WARNING and record.funcName not in ("write_line", "log_event"):
                self._note_warning(record.getMessage().strip("!\n").removeprefix(PREFIX))
            return record

        logging.setLogRecordFactory(log)

    def _watch_prints(self, module: Any) -> None:
        """Patch the mlx-lm plugin to log each message that it prints as a warning."""

        @around(module.MlxAccess, "tell")
        def tell(original_fn: Any, access: object, text: str) -> None:
            self._note_warning(text)
            original_fn(access, text)

    def _note_warning(self, text: str) -> None:
        """Log a warning, unless this machine is being stopped for its replacement."""
        is_stopped = self._recorder.orders.is_replaced and (self._recorder.fleet / CALLED).exists()
        if not is_stopped:  # it would only say that the job isn't finished
            self._recorder.note("warning", text=text)
