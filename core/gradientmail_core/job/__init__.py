"""A job that the nodes share (``split_work``): who does what next. It knows no node class and no framework."""
