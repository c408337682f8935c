"""``gradientmail run`` with more than one node, or with something to do after it: ``--on``, ``--each-gpu`` and others.

``launch`` is the loop on the user's computer, and ``host`` looks after one other machine. ``agent`` runs there.
A script with ``on=`` enters through ``script_launch``.
"""
