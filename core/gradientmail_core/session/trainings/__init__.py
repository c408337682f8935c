"""Decides which training a start means, in a mailbox that may hold several, and leads the session to its run.

Each training gets its own run, and the mailbox keeps a record that describes it.

Read ``training_choice.py`` first: it has the rule. ``same_training.py`` says whether two trainings are equal, and
``progress.py`` how a stored one has ended. ``run_finder.py`` records the choice, ``run_entry.py`` finds the chosen
training's run, and ``route.py`` leads a session there.
"""
