"""Decides each node's next work in a shared job (``split_work``). It knows no node class and no framework."""
