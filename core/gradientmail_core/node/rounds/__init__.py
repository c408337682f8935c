"""The code that the syncer and the aggregator share: the state, timing, cost and payloads of a fragment's rounds.

A round is one merge of one fragment. Read ``fragment_state.py`` first.
"""
