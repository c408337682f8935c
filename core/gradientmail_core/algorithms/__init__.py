"""The mathematics of merging, and the rules that choose a run's settings. Nothing here uses the mailbox or a clock.

Read ``diloco.py`` first: it has the settings, and explains the terms. In each round, the nodes' *deltas* (old
parameters minus trained ones) pass through three parts that you can replace:

1. ``merge.py`` combines the deltas into one.
2. ``outer_optimizers.py`` applies the merged delta to the parameters. The result is the *commit*.
3. ``alignment.py`` combines the commit with the steps that a node has trained in the meantime.

To add one, write a frozen dataclass that extends ``NamedAlgorithm``. Its fields are its settings, and are stored as
JSON. Export it from ``gradientmail_core/__init__.py``, and register it:

* A merge implements ``Merge``, and goes into ``_CLASSES`` in ``merge.py``. ``reduction.py`` has the arithmetic.
* An outer optimizer implements ``OuterOptimizer``, and goes into ``_CLASSES`` in ``outer_optimizers.py``.
* An alignment goes into the union ``Alignment`` and into ``align()`` in ``alignment.py``. Also check
  ``gradientmail_core/node/learner/aligner.py``, which applies it and has shortcuts for some alignments.

A preset is a class method of ``DiLoCo``, and gets its command-line name in ``choices.py``.

``job/`` has the rules of a shared job. ``gossip*.py`` are for runs in which each node keeps its own model.
"""
