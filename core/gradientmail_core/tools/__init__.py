"""The ``gradientmail`` command, and the tools behind it. Training never imports them.

* ``cli``: one file for each subcommand. Read ``cli/main.py`` first.
* ``compare``: checks that a user's script trains the same model when it is shared.
* ``plan``: calculates a job's time and price.
* ``selftest``: checks this machine's device.
"""
