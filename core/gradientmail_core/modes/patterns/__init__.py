"""Coordination of the nodes of a run through its mailbox: shared queues, ranks and barriers.

Read ``node_context.py`` first, and then ``barrier.py``, the simplest pattern. ``unit_claims.py`` is the protocol of a
queue, ``shared_queue.py`` its iterator, and ``shared_passes.py`` a queue for each epoch.
``session/runtime/pattern_requests.py`` creates all of them.

They work on stores with the guarantees ``atomic`` and ``racy``
(:data:`~gradientmail_core.mailbox.base.CreateGuarantee`). With the guarantee ``none``, only barriers work, because two
nodes could claim the same unit or rank.
"""
