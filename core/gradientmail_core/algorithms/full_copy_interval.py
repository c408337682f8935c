"""How often the mailbox gets all parameters of a fragment, and not only their change (``full_every``)."""

FULL_EVERY, COPY_EVERY = 10, 32
"""Rounds between two full versions, with a fixed ``commit_codec`` and with ``"auto"``. So the changes that a joining
node downloads are at most about twice as large as the parameters, with 8 bits and with 2."""
