"""The only code that reads a training script's source. It finds what would go wrong when machines share the steps.

In a shared job, a machine's step counter jumps over the steps of the others, so a test such as ``step == 100`` can be
missed where no hook can show every step. Read ``step_condition.py`` first, which finds such tests. The other files:

* ``missed_steps.py``: lets these tests see the steps that were jumped over.
* ``script_loop.py``: reads a hand-written loop.
* ``loop_facts.py``, ``epoch_loop.py``: read an Accelerate loop, before it runs and while it runs.
"""
