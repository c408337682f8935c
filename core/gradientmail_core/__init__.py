"""Lets machines that share only ssh, a bucket or a directory train one model (``import gradientmail_core as gm``).

The packages, from the bottom up:

* ``mailbox``: the stores, behind get, put, create, list and delete.
* ``protocol``: the names and contents of the objects in a mailbox.
* ``membership``: how a node finds and joins a run, and sees the others.
* ``node``: a running node, with its ``learner``, its ``syncer`` and its ``aggregator``.
* ``job``: decides which node trains which step.
* ``session``: what a training loop calls. The trainers' plugins reach it through ``plugin``.
* ``launcher`` and ``hosts``: ``gradientmail run``, on this computer and over ssh.
* ``tools``: the command line.

Read ``session/session.py`` first. ``docs/architecture.md`` follows one step and one update through all of them.
"""

import os
from typing import TYPE_CHECKING

import gradientmail_core.script_hosts.script_start  # noqa: F401  # notes how the script was started
from gradientmail_core.utils.launch_environment import CONTINUE_PREVIOUS, RESUME
from gradientmail_core.utils.lazy_names import import_on_use
from gradientmail_core.utils.loaded_files import LOADED_FILES
from gradientmail_core.utils.process_start import find_process_start

if TYPE_CHECKING:
    from gradientmail_core.algorithms.alignment import Adaptive, Blend, Carry, Eager, Overwrite
    from gradientmail_core.algorithms.diloco import DiLoCo
    from gradientmail_core.algorithms.gossip import FactoredGossip
    from gradientmail_core.algorithms.gossip_partners import All, Nothing, Pair, Peers
    from gradientmail_core.algorithms.merge import Mean, Median, Rda, TrimmedMean, WeightedMean
    from gradientmail_core.algorithms.outer_optimizers import SGD, Adam, HeavyBall, Isotropic, Nesterov
    from gradientmail_core.algorithms.partition import ByBytes, Strided
    from gradientmail_core.errors import (
        ConfigurationError,
        DiskFailed,
        GradientMailError,
        MailboxDenied,
        MailboxError,
        MailboxUnavailable,
        RankLost,
        RunFinished,
        RunMismatch,
        SchemaMismatch,
        SessionClosed,
        SessionFailed,
        WaitTimeout,
    )
    from gradientmail_core.events import Event, log_event
    from gradientmail_core.mailbox import DirectoryMailbox, Mailbox, MemoryMailbox, MeteredMailbox, open_mailbox
    from gradientmail_core.mailbox.objectstore import Credentials, S3Mailbox
    from gradientmail_core.membership.token_accounting import TokenAccounting
    from gradientmail_core.modes.patterns.shared_queue import SharedQueue
    from gradientmail_core.script_hosts.hosts import Hosts
    from gradientmail_core.session import Session, announce_preemption, load_latest
    from gradientmail_core.session.outputs.once import is_first

__all__ = [
    "SGD",
    "Adam",
    "Adaptive",
    "All",
    "Blend",
    "ByBytes",
    "Carry",
    "ConfigurationError",
    "Credentials",
    "DiLoCo",
    "DirectoryMailbox",
    "DiskFailed",
    "Eager",
    "Event",
    "FactoredGossip",
    "GradientMailError",
    "HeavyBall",
    "Hosts",
    "Isotropic",
    "Mailbox",
    "MailboxDenied",
    "MailboxError",
    "MailboxUnavailable",
    "Mean",
    "Median",
    "MemoryMailbox",
    "MeteredMailbox",
    "Nesterov",
    "Nothing",
    "Overwrite",
    "Pair",
    "Peers",
    "RankLost",
    "Rda",
    "RunFinished",
    "RunMismatch",
    "S3Mailbox",
    "SchemaMismatch",
    "Session",
    "SessionClosed",
    "SessionFailed",
    "SharedQueue",
    "Strided",
    "TokenAccounting",
    "TrimmedMean",
    "WaitTimeout",
    "WeightedMean",
    "announce_preemption",
    "is_first",
    "load_latest",
    "log_event",
    "open_mailbox",
]

__getattr__ = import_on_use(
    __name__,
    {
        "algorithms.alignment": "Adaptive Blend Carry Eager Overwrite",
        "algorithms.diloco": "DiLoCo",
        "algorithms.gossip": "FactoredGossip",
        "algorithms.gossip_partners": "All Nothing Pair Peers",
        "algorithms.merge": "Mean Median Rda TrimmedMean WeightedMean",
        "algorithms.outer_optimizers": "SGD Adam HeavyBall Isotropic Nesterov",
        "algorithms.partition": "ByBytes Strided",
        "membership.token_accounting": "TokenAccounting",
        "errors": "ConfigurationError DiskFailed GradientMailError MailboxDenied MailboxError "
        "MailboxUnavailable RankLost RunFinished RunMismatch SchemaMismatch SessionClosed "
        "SessionFailed WaitTimeout",
        "events": "Event log_event",
        "mailbox": "DirectoryMailbox Mailbox MemoryMailbox MeteredMailbox open_mailbox",
        "mailbox.objectstore": "Credentials S3Mailbox",
        "modes.patterns.shared_queue": "SharedQueue",
        "script_hosts.hosts": "Hosts",
        "session": "Session announce_preemption load_latest",
        "session.outputs.once": "is_first",
    },
)

if RESUME in os.environ or CONTINUE_PREVIOUS in os.environ:
    from gradientmail_core.session.trainings.start import restore_script_seeds

    restore_script_seeds()
LOADED_FILES.start(find_process_start())
