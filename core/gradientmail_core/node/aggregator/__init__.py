"""The aggregator: merges the snapshots of one round into a commit. Any node can take this role.

``collector.py`` downloads and checks the snapshots, and ``commit_builder.py`` averages them and applies the outer
optimizer. Read ``aggregator.py`` first, which calls both.
"""
