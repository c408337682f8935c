"""Finds the run that a training belongs to, in a mailbox or a process that has seen several trainings.

Each training gets its own run, and the mailbox keeps a record that describes it. A machine that starts compares its own
description with those records, by this rule:

1. The same model, data and options continue a training, and anything else begins a new one.
2. Every option counts, unless it is known to belong to the machine.
3. Files, folders and loaded weights count by their content, wherever they are.
4. A change that may be harmless, such as an edited script, continues a training, but gets no finished model.
5. While machines train, a command that differs only in options without a visible effect joins them, with a warning.

Read ``same_training.py`` first: it has a section for each sentence, and gives each difference a weight.
``training_choice.py`` picks a record by these weights, ``run_finder.py`` records the choice, ``run_entry.py`` finds the
chosen training's run, and ``route.py`` leads a session there.
"""

from gradientmail_core.utils.loaded_files import read_as_loaded as read_as_loaded
