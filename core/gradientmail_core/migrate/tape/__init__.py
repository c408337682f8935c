"""Reads and converts *tape runs*: runs of the first release (git commit c57d8d8), with their commits under ``tape/``.

* ``translation.py``: renames the fields of their records and saved states, as pure functions.
* ``tape_view.py`` (read it first): a mailbox that shows such a run in format 1, for ``status`` and ``export``.
* ``conversion.py``: ``gradientmail migrate`` copies what the view shows to a folder of the same mailbox.
* ``converted_mailbox.py``: redirects nodes and commands to that folder.
"""
