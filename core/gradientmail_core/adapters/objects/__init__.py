"""Reads and writes the state of a script's objects, such as a moving average, without pickling anything.

``script_object.py`` decides what belongs to an object's state, and ``packed_state.py`` turns that into bytes, as
it does for remote checkpoints and handovers.
"""
