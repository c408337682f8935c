"""The rules of a *shared job*, in which the nodes divide the steps of one training.

Read ``rules.py`` first, which has the tuned numbers. ``docs/job-rules.md`` has the equations.
"""
