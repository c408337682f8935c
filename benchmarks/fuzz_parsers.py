"""Feeds damaged and forged objects to everything that reads the mailbox.

    python -m benchmarks.fuzz_parsers --inputs 1000000

The objects come from two simulated runs. Each input is one of them after a few random changes, to its bytes or to a
value in its JSON. A parser must return a value or the rejection that it declares, quickly and without keeping memory.
Prints what it found and exits with 1 if anything did.
"""

import argparse
import asyncio
import json
import random
import re
import resource
import struct
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import numpy as np

from gradientmail_core.algorithms.diloco import DiLoCo, parse_diloco
from gradientmail_core.algorithms.gossip import FactoredGossip, parse_gossip
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.mailbox.invitations_and_keys import Invitation, parse_invitation
from gradientmail_core.mailbox.signing_and_encryption import expand_key, seal, unseal
from gradientmail_core.membership.run import Run
from gradientmail_core.node.aggregator.rejected_updates import check_snapshot
from gradientmail_core.node.ledger.latest_commit import make_initial_commit
from gradientmail_core.node.saved_counters import parse_checkpoint, resume_from
from gradientmail_core.protocol.committed_payloads import parse_section
from gradientmail_core.protocol.forged_numbers import Schedule, limit_record
from gradientmail_core.protocol.fragment_plan import manifest_layouts
from gradientmail_core.protocol.gossip_records import (
    MeanKey,
    ShareKey,
    parse_gossip_key,
    parse_mean,
    parse_roster,
    parse_share,
)
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts, parse_framework
from gradientmail_core.protocol.keys import parse_blob_round, parse_live_key, parse_syncer_key
from gradientmail_core.protocol.pattern_records import UnitRecord, parse_rank_key, parse_unit_key, parse_unit_record
from gradientmail_core.protocol.records import (
    Estimates,
    Manifest,
    RoundRecord,
    Section,
    digest,
    encode_participants,
    parse_claim,
    parse_manifest,
    parse_round,
    restore_participants,
)
from gradientmail_core.protocol.saved_state import SavedState, decode_state, encode_state
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.codecs import CODECS, get_codec
from gradientmail_core.tensors.payload import Malformed, is_complete, parse_payload, read_metadata
from gradientmail_core.tensors.zstd_compression import decompress_if_needed
from tests.simulator.gossip_node import SimulatedGossipNode
from tests.simulator.node import SimulatedNode, wait_until_done
from tests.simulator.virtual_time import VirtualClock, VirtualLoop, run_virtually

MAX_SECONDS = 0.05
MAX_INPUT_BYTES = 2**16
MAX_KEY_LENGTH = 1024  # on all stores

VALUE = re.compile(rb'"(?:[^"\\]|\\.)*"|-?\d+(?:\.\d+)?(?:e-?\d+)?|true|false|null')
FORGED_VALUES = (
    b"0", b"-1", b"1", b"1.5", b"9007199254740993", b"1e400", b"-1e-400", b"9" * 5000, b"NaN", b"Infinity", b"null",
    b"true", b"[]", b"{}", b"[[0]]", b'""', b'"x"', b'"\\ud800"', b'"' + b"f" * 64 + b'"', b'"' + b"a" * 2000 + b'"',
    b'"TOPK(4096/4096,TOPK)"', b'"TOPK(0.5,F32)"', b'"INT4"', b'"blobs/0000000000/a"', b"[" * 3000, b'{"":' * 40,
    b"[" + b"0," * 2000 + b"0]",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Target:
    """A parser, and valid inputs for it."""

    name: str
    parse: Callable[[bytes], object]
    samples: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Finding:
    """An input that a parser should have handled better."""

    target: str
    problem: str
    body: bytes


# -- inputs ------------------------------------------------------------------------------------------------


def mutate(body: bytes, rng: random.Random) -> bytes:
    """Return ``body`` after one to four random changes."""
    for _ in range(rng.choice((1, 1, 2, 4))):
        change = rng.choice(CHANGES)
        body = change(body, rng)[:MAX_INPUT_BYTES]
    return body


def _flip_byte(body: bytes, rng: random.Random) -> bytes:
    at = rng.randrange(len(body) + 1)
    return body[:at] + bytes([rng.getrandbits(8)]) + body[at + 1 :]


def _cut(body: bytes, rng: random.Random) -> bytes:
    start = rng.randrange(len(body) + 1)
    return body[:start] + body[start + rng.choice((1, 4, 64, len(body))) :]


def _repeat(body: bytes, rng: random.Random) -> bytes:
    start = rng.randrange(len(body) + 1)
    stop = start + rng.choice((1, 8, 100))
    return body[:stop] + body[start:stop] * rng.choice((1, 2, 50)) + body[stop:]


def _forge_value(body: bytes, rng: random.Random) -> bytes:
    """Replace a value of the JSON at the start, and correct the length of a safetensors header."""
    has_length = body[8:9] == b"{"
    start = 8 if has_length else 0
    match = VALUE.search(body, start + rng.randrange(max(len(body) - start, 1)))
    if match is None:
        return _flip_byte(body, rng)
    forged = body[start : match.start()] + rng.choice(FORGED_VALUES) + body[match.end() :]
    if not has_length:
        return forged
    length = int(struct.unpack("<Q", body[:8])[0]) + len(forged) + 8 - len(body)
    return struct.pack("<Q", max(length, 0)) + forged


CHANGES = (_flip_byte, _cut, _repeat, _forge_value, _forge_value, _forge_value)


# -- parsers -----------------------------------------------------------------------------------------------


def make_targets() -> list[Target]:
    """Return every parser, with the objects of two simulated runs as samples."""
    merged = run_virtually(_simulate_diloco)
    gossip = run_virtually(_simulate_gossip)
    return [
        *_make_key_targets(merged, gossip),
        *_make_diloco_targets(merged),
        *_make_gossip_targets(gossip),
        *_make_secret_targets(),
    ]


async def _simulate_diloco(loop: VirtualLoop) -> Mapping[str, bytes]:
    """Return all objects that two DiLoCo nodes ever wrote."""
    store = _RecordingMailbox("diloco")
    clock = VirtualClock(loop)
    settings = DiLoCo(sync_every=10, fragments=2, commit_codec="BF16", compression="zstd")
    options = {"min_nodes": 2, "timeouts": Timeouts(lease=12.0)}
    nodes = [SimulatedNode(name, store, settings, clock, 7 + n, 40, **options) for n, name in enumerate("ab")]  # type: ignore[arg-type]  # the options of a node
    await wait_until_done([node.launch() for node in nodes])
    return store.written


async def _simulate_gossip(loop: VirtualLoop) -> Mapping[str, bytes]:
    """Return all objects that two gossip nodes ever wrote."""
    store = _RecordingMailbox("gossip")
    clock = VirtualClock(loop)
    settings = FactoredGossip.global_m1_local_m2(sync_every=10, fragments=2, delta_codec="BF16", mean_codec="BF16")
    nodes = [
        SimulatedGossipNode(name, store, settings, clock, 7 + n, 40, min_nodes=2, timeouts=Timeouts(lease=12.0))
        for n, name in enumerate("ab")
    ]
    await asyncio.gather(*(task for node in nodes if (task := node.launch().task) is not None))
    return store.written


class _RecordingMailbox(MemoryMailbox):
    """Remembers the newest object of each key, also after it was deleted."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.written: dict[str, bytes] = {}

    async def put(self, key: str, body: bytes | bytearray | memoryview) -> None:
        self.written[key] = bytes(body)
        await super().put(key, body)

    async def create(self, key: str, body: bytes | bytearray | memoryview):  # type: ignore[no-untyped-def]  # as in the base class
        self.written.setdefault(key, bytes(body))
        return await super().create(key, body)


def _select(written: Mapping[str, bytes], prefix: str, most: int = 12) -> tuple[bytes, ...]:
    """Return some objects below a prefix."""
    bodies = [body for key, body in sorted(written.items()) if key.startswith(prefix)]
    return tuple(bodies[:: -(-len(bodies) // most)])


def _make_key_targets(*runs: Mapping[str, bytes]) -> list[Target]:
    parsers = (parse_live_key, parse_gossip_key, parse_unit_key, parse_rank_key, parse_syncer_key, parse_blob_round)
    keys = tuple(key.encode() for written in runs for key in written)

    def parse_key(body: bytes) -> object:
        key = body.decode(errors="replace")[:MAX_KEY_LENGTH]
        return [parse(key) for parse in parsers]

    return [Target("keys", parse_key, (*keys, b"units/q/00000001/claim-0001", b"ranks/0001/000002", b"syncer/000003"))]


def _make_diloco_targets(written: Mapping[str, bytes]) -> list[Target]:
    manifest = parse_manifest(written["manifest.json"])
    assert isinstance(manifest, Manifest)
    layouts = manifest_layouts(manifest)
    assert not isinstance(layouts, Rejected)
    run = Run(manifest, digest(written["manifest.json"]), layouts, parse_diloco(manifest.algorithm))
    commits = [make_initial_commit(run, fragment, 0.0) for fragment in (0, 1)]
    codecs = tuple(map(get_codec, (*CODECS, "TOPK(64/4096,INT2)")))
    first = parse_round(written["commits/000000/0000000002-0"], run.id, 2)
    assert isinstance(first, RoundRecord)

    def parse_commit(body: bytes) -> object:
        record = parse_round(body, run.id, 2)
        return record if isinstance(record, Rejected) else limit_record(record, Schedule(0, 0, 10, 30), Estimates())

    def parse_participants(body: bytes) -> object:
        section = Section("participants", "", digest(body), "JSON")
        return restore_participants(RoundRecord(**{**_fields(first), "sections": (section,)}), body)  # type: ignore[arg-type]  # the fields of a record

    def parse_blob(body: bytes) -> object:
        plain = decompress_if_needed(body, 2**16)
        if isinstance(plain, Malformed):
            return plain
        is_complete(plain)
        section = Section("parameters", "", "0" * 64, "F32")
        return parse_section(body, section, layouts[0], codecs[0]), parse_payload(plain, layouts[0], codecs[1])

    def decode_parts(body: bytes) -> object:
        """Decode arbitrary bytes with a codec, as if their digest were right."""
        codec = codecs[len(body) % len(codecs)]
        parts = [np.resize(np.frombuffer(body or b"\0", np.uint8), part.nbytes) for part in codec.parts(500)]
        values = np.empty(500, np.float32)
        codec.decode(parts, 0, 500, values)
        return values

    def parse_state(body: bytes) -> object:
        with suppress(ValueError, RecursionError):
            state = json.loads(body)
            with suppress(ConfigurationError):
                checkpoint = parse_checkpoint(state)
                return resume_from(checkpoint, commits[: len(checkpoint.state.counters)], {0: 5})
        return None

    snapshot = next(key for key in written if key.startswith("live/deltas/0000000002/"))
    publisher = snapshot.rpartition("/")[2]
    checkpoint = json.dumps(_make_checkpoint(run.id, 2)).encode()
    state = encode_state(SavedState({"weights": np.zeros((3, 4), np.float32)}, {"trainer": {"step": 3}, "session": {}}))
    return [
        Target("manifest", partial(_parse_any_manifest, parse_diloco), (written["manifest.json"],)),
        Target("commit", parse_commit, (written["commits/000000/0000000002-0"],)),
        Target("participants", parse_participants, (encode_participants(first),)),
        Target("claim", lambda body: parse_claim(body, run.id), _select(written, "creation/")),
        Target("snapshot", lambda body: check_snapshot(body, publisher, commits[0], run), (written[snapshot],)),
        Target("payload", parse_blob, _select(written, "blobs/")),
        Target("codecs", decode_parts, _select(written, "blobs/")),
        Target("heartbeat", parse_framework, (b'{"framework":"lightning"}',)),
        Target("work unit", lambda body: parse_unit_record(body, run.id), (UnitRecord(run.id, "a", "0f", 3).encode(),)),
        Target("session state", parse_state, (checkpoint,)),
        Target("remote checkpoint", decode_state, (bytes(state),)),
    ]


def _fields(record: RoundRecord) -> dict[str, object]:
    return {name: getattr(record, name) for name in RoundRecord.__slots__}


def _parse_any_manifest(parse_settings: Callable[[Mapping[str, object]], object], body: bytes) -> object:
    manifest = parse_manifest(body)
    if isinstance(manifest, Rejected):
        return manifest
    with suppress(ConfigurationError):
        parse_settings(manifest.algorithm)
    return manifest_layouts(manifest)


def _make_checkpoint(run: str, fragments: int) -> dict[str, object]:
    """Return the state of a session with error feedback."""
    residual = {"record": "a" * 64, "codec": "INT4", "dtype": "F32", "values": "AAAAAAAAAAA="}
    counters = {"version": 3, "record_digest": "a" * 64, "due_step": 40, "aligned_step": 30, "aligned_tokens": 240}
    return {
        "version": 1, "run": run, "local_step": 35, "tokens": 280, "step_offset": 2, "joined_at_step": 0,
        "poisoned_snapshots": 0,
        "counters": [counters] * fragments, "token_totals": [{"merged": 240, "dropped": {"late": 8}}] * fragments,
        "alignments": [{"carrying": True, "streak": 0, "rebases": 1}] * fragments, "residuals": [residual, None],
    }  # fmt: skip


def _make_gossip_targets(written: Mapping[str, bytes]) -> list[Target]:
    manifest = parse_manifest(written["manifest.json"])
    assert isinstance(manifest, Manifest)
    key = ShareKey(1, "start", 0, "a")

    def parse_metadata(body: bytes) -> object:
        metadata = read_metadata(body)
        return metadata if isinstance(metadata, Malformed) else parse_share(metadata, manifest.run, key, None)

    def parse_either_mean(body: bytes) -> object:
        return [parse_mean(body, manifest.run, MeanKey(1, 0, full)) for full in (False, True)]

    means = (written["live/gossip/0000000001/mix1-000"], written["live/gossip/0000000001/mean-000"])
    roster = (written["live/gossip/0000000001/roster"],)
    return [
        Target("gossip manifest", partial(_parse_any_manifest, parse_gossip), (written["manifest.json"],)),
        Target("roster", lambda body: parse_roster(body, manifest.run, 1, 2), roster),
        Target("mean", parse_either_mean, means),
        Target("share", parse_metadata, (written[key.path],)),
    ]


def _make_secret_targets() -> list[Target]:
    """Return the parsers of invitations, and of the objects of runs with a secret."""
    keys = [expand_key(b"k" * 32, encrypted=encrypted) for encrypted in (False, True)]
    sealed = tuple(bytes(seal(key, "live/a", b"x" * 100)) for key in keys)
    invitation = Invitation("alice", 1, True, b"a" * 32, b"b" * 32, b"c" * 32).encode().encode()

    def parse_text(body: bytes) -> object:
        with suppress(ConfigurationError):
            return parse_invitation(body.decode(errors="replace"))
        return None

    return [
        Target("invitation", parse_text, (invitation,)),
        Target("protected object", lambda body: [unseal(key, "live/a", body) for key in keys], sealed),
    ]


# -- the search --------------------------------------------------------------------------------------------


def fuzz(targets: Sequence[Target], inputs: int, seed: int = 0) -> Iterator[Finding]:
    """Feed ``inputs`` mutated samples to the targets in turn, and yield a finding for each that is handled badly."""
    rng = random.Random(seed)
    for number in range(inputs):
        target = targets[number % len(targets)]
        body = mutate(rng.choice(target.samples), rng)
        problem = find_problem(target, body)
        if problem is not None:
            yield Finding(target.name, problem, body)


def find_problem(target: Target, body: bytes) -> str | None:
    """Return what is wrong with how a parser handles an input; None if nothing is."""
    seconds = 0.0
    for _ in range(2):  # the first recursion that is very deep takes long, because it gets new memory
        started = time.thread_time()  # doesn't count the time of other programs
        try:
            target.parse(body)
        except Exception as error:
            return f"{type(error).__name__}: {error}"[:200]
        seconds = time.thread_time() - started
        if seconds <= MAX_SECONDS:
            return None
    return f"it took {seconds:.3f} s"


def main(argv: Sequence[str] | None = None) -> int:
    """Run the search, print its findings, and return 1 if there are any."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.fuzz_parsers", description=__doc__.partition("\n")[0])
    parser.add_argument("--inputs", type=int, default=100_000, help="number of inputs (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=0, help="seed of the random changes (default: %(default)s)")
    options = parser.parse_args(argv)
    targets = make_targets()
    warm_up = options.inputs // 10  # fills all caches
    findings = _print_findings(fuzz(targets, warm_up, options.seed))
    memory = _peak_mebibytes()
    started = time.perf_counter()
    findings += _print_findings(fuzz(targets, options.inputs - warm_up, options.seed + 1))
    seconds = time.perf_counter() - started
    growth = _peak_mebibytes() - memory
    print(f"{options.inputs:,} inputs for {len(targets)} parsers in {seconds:.0f} s, with {growth:.1f} MiB more memory")
    print(f"{findings} findings")
    return 1 if findings else 0


def _print_findings(findings: Iterator[Finding]) -> int:
    """Print the findings and return their number."""
    count = 0
    for finding in findings:
        count += 1
        print(f"{finding.target}: {finding.problem}\n  {finding.body[:300]!r}")
    return count


def _peak_mebibytes() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (2**20 if sys.platform == "darwin" else 2**10)


if __name__ == "__main__":
    sys.exit(main())
