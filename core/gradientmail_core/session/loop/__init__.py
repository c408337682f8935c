"""Lets a hand-written training loop share a job with other machines, through :meth:`Session.split`.

This package does for such a "plain loop" what a plugin does for a trainer. Read ``split_data.py`` first, and then
``loop_steps.py``. ``docs/loops.md`` describes the behavior from the user's side.

Three terms recur:

* The *position* is the number of steps that all machines together have trained. It jumps over the others' steps.
  A loop that asks ``loader.is_mine`` sees these steps too, through ``other_steps.py``.
* A *mark* is a step at which the script validates or saves, so the loop must not jump over it.
* An *idle step* runs the loop's body after the job has ended. Its changes to the model are undone.
"""
