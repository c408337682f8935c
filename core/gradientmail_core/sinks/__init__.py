"""Callbacks that print events, store them, or turn them into metrics."""

from gradientmail_core.sinks.console_messages import Reporter
from gradientmail_core.sinks.jsonlines import JsonLines
from gradientmail_core.sinks.opentelemetry import OpenTelemetry
from gradientmail_core.sinks.tensorboard import TensorBoard

__all__ = ["JsonLines", "OpenTelemetry", "Reporter", "TensorBoard"]
