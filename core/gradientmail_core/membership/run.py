"""The process that a node runs in, and the run as its manifest describes it."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.job.rules import RULES, JobRules
from gradientmail_core.algorithms.outer_optimizers import Isotropic
from gradientmail_core.events import Callback
from gradientmail_core.mailbox.base import Mailbox, SupportsNotices
from gradientmail_core.mailbox.prices import OWN_STORE, Prices
from gradientmail_core.membership.reported_loss import TrainingLoss
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.records import Manifest
from gradientmail_core.protocol.run_guard import RunGuard
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.protocol.upload_compression import PayloadUploader
from gradientmail_core.tensors.schema import FragmentLayout
from gradientmail_core.utils.clock import Clock


class Signer(Protocol):
    """Signs messages with the run's secret, or with the keys of an invited member, which has no secret."""

    def sign(self, node: str, text: str) -> str:
        """Return the signature of ``text`` by ``node``; empty if this process can't sign for it."""
        ...

    def is_invited(self, node: str) -> bool:
        """Return True if ``node`` takes part with an invitation, so that it can't commit."""
        ...


@dataclass(frozen=True, slots=True)
class Host:
    """The identity of one process in a run, and its access to the outside: mailbox, clock, randomness, events.

    A session builds it and passes it to the engine. The simulator passes simulated parts instead, and commands that
    only read a run build one too. It is unrelated to the machines that ``gradientmail run --on`` starts.
    """

    node: str
    """The node's name, which stays the same after a restart."""
    incarnation: str
    """Random hex of this process. A node that is started again has another one."""
    mailbox: Mailbox
    clock: Clock
    random: random.Random
    timeouts: Timeouts
    emit: Callback
    """Passes an event to the session's callbacks."""
    uploader: PayloadUploader = field(default_factory=PayloadUploader)
    """Uploads large bodies and measures how fast the connection is."""
    signer: Signer | None = None
    """Signs snapshots; None if the run has no secret."""
    framework: str = ""
    """The name of the node's training framework. It is only shown to people who look at the run."""
    loss: TrainingLoss = field(default_factory=TrainingLoss)
    has_free_requests: bool = False
    """Whether the store charges nothing for requests, so that nodes can ask more often."""
    prices: Prices = OWN_STORE
    splits_work: bool = False
    """Whether this process trains a share of a job, instead of all its steps."""
    trains_on_cpu: bool = False
    """Whether merging can take processor time from training."""
    scale: float = 1.0
    """How many parameters each real one stands for. A simulation lets a tiny model behave like a large one."""
    rules: JobRules = RULES
    guard: RunGuard | None = None
    """Checks before each write of ``mailbox`` that the run is still there; None for a process that joins no run."""
    outer: Mailbox | None = None
    """The whole mailbox, if the run may be in one of its folders. Its requests aren't retried."""
    notifier: SupportsNotices | None = None
    """The store behind ``mailbox``, if it may be able to tell when an object arrives."""
    read_older_manifest: Callable[[bytes, str], Manifest | Rejected] = lambda body, url: Rejected("an older format")
    """Gets a manifest that isn't of today's format and the mailbox's URL. Sessions and commands pass ``migrate``'s."""

    def confine_writes(self, manifest: Manifest) -> None:
        """From now on, allow writes only while the mailbox holds this run. Does nothing without a ``guard``."""
        if self.guard is not None:
            self.guard.manifest = manifest

    def can_commit(self, node: str) -> bool:
        """Return whether ``node`` may commit merges. An invited member may not, because it lacks the run's secret."""
        return self.signer is None or not self.signer.is_invited(node)

    def new_nonce(self) -> str:
        """Return 64 random bits in hex, which make the bytes of each attempt to write a record unique."""
        return f"{self.random.getrandbits(64):016x}"

    def add_jitter(self, seconds: float) -> float:
        """Return ``seconds`` plus or minus a tenth, so that nodes don't send their requests at the same moments."""
        return seconds * self.random.uniform(0.9, 1.1)


@dataclass(frozen=True, slots=True)
class Run:
    """The fixed facts of a DiLoCo run that this node has joined: its manifest, fragments and settings."""

    manifest: Manifest
    digest: str
    """The manifest's digest."""
    layouts: tuple[FragmentLayout, ...]
    settings: DiLoCo
    rules: JobRules = RULES
    """The tuned constants for a shared job. They come from this node's host, because the manifest doesn't have them."""
    has_frozen_base: bool = False
    """Whether most of the model isn't trained. Such a model counts as pretrained, while any other may be new."""

    @property
    def id(self) -> str:
        """The run's unique id: 128 random bits in hex."""
        return self.manifest.run

    @property
    def splits_work(self) -> bool:
        """Whether the nodes divide the steps of one training job among them, instead of each making all steps."""
        return self.manifest.splits_work

    @property
    def has_job_rhythm(self) -> bool:
        """Whether the run is a shared job without a fixed ``sync_every``, which merges as often as it can.

        See :mod:`gradientmail_core.algorithms.job.rhythm`.
        """
        return self.splits_work and not self.settings.sync_every

    @property
    def scales_steps(self) -> bool:
        """Whether the learning rate and the outer optimizer's step grow with the number of nodes.

        That is so in a shared job with ``Isotropic``. See :mod:`gradientmail_core.algorithms.job.rate`.
        """
        return self.splits_work and isinstance(self.settings.outer, Isotropic)

    @property
    def is_patient(self) -> bool:
        """Whether merge rounds wait longer for slow nodes, because every node should be in every merge.

        That is so without ``sync_every``, where merges are few steps apart, and in a shared job, where steps that miss
        their merge are trained again.
        """
        return self.splits_work or not self.settings.sync_every

    @property
    def has_single_aggregator(self) -> bool:
        """True if one node aggregates all fragments, because the store can't decide races between several nodes."""
        return self.manifest.create_guarantee != "atomic"

    @property
    def fragment_count(self) -> int:
        """The number of fragments, which are the parts of the model that are merged separately."""
        return len(self.layouts)
