"""Bookkeeping for all other parts: the latest commit, a round's accepted snapshots, and the job's merged steps.

Read ``latest_commit.py`` first.
"""
