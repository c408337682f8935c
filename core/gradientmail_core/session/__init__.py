"""The interface that a training loop uses to take part in a run.

Read ``session.py`` first: :class:`Session` has the public methods, and makes a node's ``processes`` act together.
The first of them has the ``participant``, which is the node's part in the run, and ``leaving.py`` ends that. The
subpackages, top to bottom:

* ``loop``: lets a hand-written loop share a job, through :meth:`Session.split`.
* ``driver``: takes any loop through a shared job, with its steps, batches and evaluations.
* ``outputs``: keeps the machines from overwriting each other's files, and from all uploading the model.
* ``admin``: works on a run without training in it, such as downloading or forking it.
* ``trainings``: finds the run of a training in a mailbox that holds several.
* ``runtime``: the threads, settings, joining, resuming and signals under a session.
"""

from typing import TYPE_CHECKING

from gradientmail_core.utils.lazy_names import import_on_use

if TYPE_CHECKING:
    from gradientmail_core.session.admin.download import load_latest
    from gradientmail_core.session.runtime.signals.spot_notices import announce_preemption
    from gradientmail_core.session.session import Session

__all__ = ["Session", "announce_preemption", "load_latest"]

__getattr__ = import_on_use(
    __name__,
    {"admin.download": "load_latest", "runtime.signals.spot_notices": "announce_preemption", "session": "Session"},
)
