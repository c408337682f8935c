"""Builds a node's parts: its mailbox with retries and protection, and the callbacks for its events."""

import os
import random
import secrets
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from gradientmail_core.adapters import framework_of
from gradientmail_core.errors import RunMismatch
from gradientmail_core.events import Callback, Event, combine_callbacks
from gradientmail_core.mailbox import Mailbox, MeteredMailbox
from gradientmail_core.mailbox.access import find_access
from gradientmail_core.mailbox.base import SupportsNotices, find_web_address
from gradientmail_core.mailbox.prices import AZURE, BYTES_PER_GB, GCS, OWN_STORE, S3, Prices, find_prices
from gradientmail_core.mailbox.protected import ProtectedMailbox
from gradientmail_core.mailbox.public_access import ALLOW_PUBLIC, check_private
from gradientmail_core.mailbox.retries_and_timeouts import CONNECT_SECONDS, RetryingMailbox, RetryPolicy
from gradientmail_core.membership.learner_interface import LearnerInterface
from gradientmail_core.membership.roles import Role
from gradientmail_core.membership.run import Host
from gradientmail_core.migrate.older_manifests import read_older_manifest
from gradientmail_core.migrate.tape.converted_mailbox import follow_conversion
from gradientmail_core.node.node_base import NodeBase
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.protocol.run_guard import RunGuard
from gradientmail_core.protocol.upload_compression import OWN_STORE_SPEED, PayloadUploader
from gradientmail_core.session.runtime.algorithm_dispatch import Algorithm, adopt_gossip
from gradientmail_core.session.runtime.environment_variables import read_switch
from gradientmail_core.session.runtime.event_counts import SessionStatistics
from gradientmail_core.session.runtime.signals.spot_notices import FIRMWARE, read_firmware
from gradientmail_core.session.runtime.signed_objects import protect_mailbox
from gradientmail_core.tensors.model import Model
from gradientmail_core.utils.clock import Clock
from gradientmail_core.utils.units import parse_traffic_price
from gradientmail_core.utils.user_text import read_variable

TRAFFIC_PRICE: Final = "GRADIENTMAIL_TRAFFIC_PRICE"
_CLOUDS: Final = (
    ("sys_vendor", "Amazon EC2", S3),
    ("product_name", "Google Compute Engine", GCS),
    ("chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77", AZURE),
)
"""For each cloud: a firmware file, its text on that cloud's machines, and the prices of that cloud's store.

A byte that leaves such a machine costs the same as a byte that leaves the store.
"""
_NOTEBOOKS: Final = ("COLAB_RELEASE_TAG", "KAGGLE_KERNEL_RUN_TYPE")
"""Environment variables of notebook services. These run in a cloud, but their users don't pay for traffic."""


def add_traffic_price(prices: Prices, environment: Mapping[str, str], firmware: Path = FIRMWARE) -> Prices:
    """Return a store's ``prices`` together with what this machine's provider charges for traffic, if that is known.

    The price comes from ``GRADIENTMAIL_TRAFFIC_PRICE``. Without it, the files in the ``firmware`` folder show whether
    the machine is in another cloud than the store, which then charges for uploads.
    """
    text = read_variable(TRAFFIC_PRICE, environment)
    if text:
        return prices.with_provider(*parse_traffic_price(text, TRAFFIC_PRICE))
    if prices != OWN_STORE and not any(name in environment for name in _NOTEBOOKS):
        for file, cloud_text, cloud_prices in _CLOUDS:
            if cloud_prices != prices and read_firmware(firmware / file) == cloud_text:
                return prices.with_provider(cloud_prices.egress_byte * BYTES_PER_GB, 0.0)
    return prices


@dataclass(frozen=True, slots=True)
class Parts:
    """The objects that a session builds for one run, before it joins.

    Attributes:
        host: The node's name, mailbox, clock and event callback.
        engine: The node that runs the algorithm, on the engine thread.
        meter: The layer of the mailbox that counts requests and bytes.
        statistics: Counts from the session's events.
        is_invited: Whether the node has only an invitation, instead of the run's secret.
    """

    model: Model
    algorithm: Algorithm
    host: Host
    engine: NodeBase[LearnerInterface]
    meter: MeteredMailbox
    statistics: SessionStatistics
    is_invited: bool


@dataclass(frozen=True, slots=True)
class NodePlan:
    """A session's checked arguments, from which :meth:`build` makes its :class:`Parts`.

    If the session moves to another run, it builds new parts from the same plan.
    """

    node: str
    model: Model
    algorithm: Algorithm
    timeouts: Timeouts
    secret: str | os.PathLike[str] | None = field(repr=False)
    encrypt: bool
    splits_work: bool
    trains_on_cpu: bool
    min_nodes: int
    role: Role
    syncer: str | None
    is_invited: bool

    def for_gossip(self, stored: Mapping[str, object]) -> "NodePlan | None":
        """Return a copy of this plan that uses gossip, if the run or checkpoint turns out to use that algorithm.

        Args:
            stored: The run's settings, or a session's saved state.

        Returns:
            The new plan; None if ``stored`` isn't from gossip, or if the script has named its algorithm.

        Raises:
            RunMismatch: If this node shares a job, which gossip can't do.
        """
        gossip = adopt_gossip(self.algorithm, stored)
        if gossip is None:
            return None
        if self.splits_work:
            raise RunMismatch(
                "The run uses gossip, which can't share the steps, and this machine has started with split_work.",
                "Pass split_work=False (--no-split-work for `gradientmail run`).",
            )
        return replace(self, algorithm=gossip)

    def build(self, store: Mailbox, outer: Mailbox | None, clock: Clock, callbacks: Sequence[Callback]) -> Parts:
        """Create the host, the engine and the counters of a node for the run in ``store``. Nothing is joined yet.

        ``outer`` is the mailbox of which ``store`` may be a folder. The ``callbacks`` get the node's events.
        """
        from gradientmail_core.session.runtime.nodes import create_node  # a command that only reads needs no node

        meter = MeteredMailbox(store)
        statistics = SessionStatistics(self.node)
        host = make_host(
            self.node,
            meter,
            clock,
            self.timeouts,
            (statistics.add_event, *callbacks),
            secret=self.secret,
            encrypt=self.encrypt,
            outer=outer,
            framework=framework_of(self.model),
            splits_work=self.splits_work,
            trains_on_cpu=self.trains_on_cpu,
        )
        engine = create_node(self.algorithm, host, min_nodes=self.min_nodes, role=self.role, syncer=self.syncer)
        return Parts(self.model, self.algorithm, host, engine, meter, statistics, self.is_invited)


def make_host(
    node: str,
    mailbox: Mailbox,
    clock: Clock,
    timeouts: Timeouts,
    callbacks: Sequence[Callback],
    *,
    secret: str | os.PathLike[str] | None = None,
    encrypt: bool = False,
    outer: Mailbox | None = None,
    framework: str = "",
    splits_work: bool = False,
    trains_on_cpu: bool = False,
) -> Host:
    """Return the :class:`Host` of this process: its identity in the run, its clock, callbacks and mailbox.

    The mailbox is wrapped so that it retries failed requests, follows the conversion of an old run, and signs its
    objects if there is a secret. It writes nothing unencrypted into a public bucket.

    Args:
        outer: The mailbox of which ``mailbox`` may be a folder.
        framework: The name of the model's framework, such as ``"torch"``; empty if there is none.
    """
    emit = _serialize_calls(combine_callbacks(callbacks))
    entropy = random.Random(secrets.randbits(64))
    protected = protect_mailbox(mailbox, secret, clock, emit, encrypt=encrypt, outer=outer)
    store = follow_conversion(protected)
    prices = find_prices(mailbox.url)
    policy = RetryPolicy(connect_timeout=CONNECT_SECONDS, postpones_deletes=True)
    access = find_access((outer or mailbox).url)
    guard = RunGuard(store, clock, timeouts)
    may_be_public = find_web_address(mailbox) is not None and not read_switch(ALLOW_PUBLIC, os.environ)

    async def check_write(verb: str, key: str) -> None:
        if may_be_public and verb != "delete":
            is_encrypted = isinstance(protected, ProtectedMailbox) and await protected.is_encrypted()
            if not is_encrypted:
                await check_private(outer or mailbox)
        await guard.check(verb, key)

    return Host(
        node=node,
        incarnation=secrets.token_hex(8),
        mailbox=RetryingMailbox(store, clock, entropy, emit, policy, access, before_write=check_write),
        guard=guard,
        read_older_manifest=read_older_manifest,
        outer=outer,
        notifier=protected if isinstance(protected, SupportsNotices) else None,
        signer=store if isinstance(store, ProtectedMailbox) else None,
        clock=clock,
        random=entropy,
        timeouts=timeouts,
        emit=emit,
        framework=framework,
        has_free_requests=prices == OWN_STORE,
        prices=add_traffic_price(prices, os.environ),
        splits_work=splits_work,
        trains_on_cpu=trains_on_cpu,
        uploader=PayloadUploader(OWN_STORE_SPEED if prices == OWN_STORE else None),
    )


def _serialize_calls(emit: Callback) -> Callback:
    """Return a callback that several threads may call, and that passes events to ``emit`` one at a time."""
    lock = threading.RLock()

    def emit_locked(event: Event) -> None:
        with lock:
            emit(event)

    return emit_locked
