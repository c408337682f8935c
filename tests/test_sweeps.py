"""The cases of a sweep that CI runs."""

import itertools
from collections import Counter

from tests.sweeps import choose_cases


def test_few_cases_have_all_values_equally_often():
    axes = {"size": range(6), "shape": [[1], [2], [3]], "is_tied": [False, True]}
    cases = [dict(zip(axes, values, strict=True)) for values in itertools.product(*axes.values())]
    chosen = [cases[index] for index in choose_cases(cases)]
    for name, values in axes.items():
        assert Counter(str(case[name]) for case in chosen) == {str(value): 6 // len(values) for value in values}
