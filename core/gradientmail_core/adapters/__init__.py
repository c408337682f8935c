"""Adapters let the engine read and write the models of each framework."""

from gradientmail_core.adapters.framework_choice import adapt_model, framework_of, has_other_processes

__all__ = ["adapt_model", "framework_of", "has_other_processes"]
