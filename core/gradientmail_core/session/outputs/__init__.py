"""Keeps the machines of a job from overwriting each other's files, and from all uploading the same model.

Read ``shared_outputs.py`` first. ``once.py`` elects the one machine that does something for all, and
``earlier_files.py`` protects existing files from a loop that replays steps, and ``idle_start.py`` from a start that
trains nothing. Both learn from ``file_watch.py`` what the script does.
"""
