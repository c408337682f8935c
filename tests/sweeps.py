"""Chooses which cases of a costly parametrized test CI runs. ``make soak`` runs the others.

With ``@pytest.mark.sweep``, each value of each parameter occurs in a chosen case, but not each combination.
``@pytest.mark.sweep(first=3)`` chooses the first three cases, as of a list of seeds.
"""

from collections import defaultdict

import pytest


def choose_cases(cases):
    """Return the indices of few ``cases`` that contain all values. Each case maps parameters to values."""
    values = [{(name, id(value)) for name, value in case.items()} for case in cases]
    missing, uses, chosen = set().union(*values), defaultdict(int), []
    while missing:
        scores = [(len(each & missing), -sum(uses[value] for value in each)) for each in values]
        chosen.append(best := scores.index(max(scores)))
        missing -= values[best]
        for value in values[best]:
            uses[value] += 1
    return chosen


def mark_other_cases(items):
    """Give the mark ``soak`` to the cases that aren't chosen."""
    sweeps = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sweep") and not item.get_closest_marker("soak"):
            sweeps[item.path, item.originalname].append(item)
    for cases in sweeps.values():
        first = cases[0].get_closest_marker("sweep").kwargs.get("first")
        chosen = range(first) if first else choose_cases([case.callspec.params for case in cases])
        for index, case in enumerate(cases):
            if index not in chosen:
                case.add_marker(pytest.mark.soak)
