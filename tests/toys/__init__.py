"""One small training that each trainer can run, alone or in a fleet of processes.

A test makes a ``Job`` with some options of ``Toy``, runs nodes, and asserts on each node's ``Record``::

    with Job("hf", tmp_path, epochs=2) as job:
        a, b = job.run_fleet(a={}, b={"workers": 1})
    assert count_samples(a, b) == count_samples(job.run_stock())

``NAME_training.py`` sets up a trainer, and ``NAME_hooks.py`` has the script's own code for it. A run changes its
behavior as soon as a script has a hook, and reads the hook's source. So a toy has only the hooks that it asks for.
"""
