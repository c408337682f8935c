"""The learner: the part of a node that runs on the training thread and touches the model.

It counts steps, copies a fragment when it is due, and adds merged changes to the model. It never uses the mailbox:
``messages.py`` has all that it exchanges with the syncer. Read ``learner.py`` first.
"""
