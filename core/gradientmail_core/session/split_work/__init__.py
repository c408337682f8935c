"""A session's part in a job that the nodes share (``split_work``)."""
