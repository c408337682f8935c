"""Reading committed parameters: in full, or from an older version and the changes since."""

import asyncio
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.outer_optimizers import SGD, Nesterov
from gradientmail_core.events import CommitSkipped, ObjectIgnored
from gradientmail_core.mailbox import MeteredMailbox
from gradientmail_core.mailbox.base import Body
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.membership.run_view import RunView
from gradientmail_core.node.aggregator.commit_builder import AggregationResult, quantize_result, write_sections
from gradientmail_core.node.learner.messages import LoadedCommit
from gradientmail_core.node.ledger.latest_commit import LatestCommit
from gradientmail_core.node.rounds.commit_reader import (
    HeldVersion,
    VersionSource,
    apply_change,
    digest_parameters,
    find_section,
    has_same_parameters,
    load_latest_commits,
    load_parameters,
)
from gradientmail_core.node.rounds.fragment_state import OuterState
from gradientmail_core.node.syncer.old_version_cleanup import GarbageCollector
from gradientmail_core.protocol.commit_log import commit_round
from gradientmail_core.protocol.committed_payloads import encode_section
from gradientmail_core.protocol.keys import MissingPayloadKey, commit_key
from gradientmail_core.protocol.records import Section
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.encoded_fragment import encode_fragment
from gradientmail_core.tensors.model import FlatArray
from tests.core.membership.parts import (
    SETTINGS,
    TIMEOUTS,
    Place,
    commit_next_round,
    create_test_run,
    make_latest_commit,
    make_next_record,
    make_run,
)
from tests.simulator.node import ToyModel
from tests.simulator.virtual_time import VirtualLoop

CHANGES = replace(SETTINGS, commit_codec="INT8", full_every=3, outer=SGD())


class Chain:
    """Versions of fragment 0, written one by one as an aggregator does."""

    def __init__(self, place: Place, run: Run) -> None:
        self.place, self.run, self.host = place, run, place.host("a")
        self.latest, self.state = make_latest_commit(run), OuterState(())
        self.metered = MeteredMailbox(place.mailbox)
        self.source = VersionSource(self.metered, self.host.clock, run.manifest, run.layouts[0])
        self.commits: list[LatestCommit] = [self.latest]
        self.parameters: list[FlatArray] = [np.zeros(run.layouts[0].size, np.float32)]
        self.noise = np.random.default_rng(1)

    async def commit(self, *, void: bool = False) -> None:
        record = make_next_record(self.latest, self.run, nodes=() if void else ("a",), sections=self.latest.sections)
        parameters = self.parameters[-1]
        if not void:
            exact = parameters + self.noise.standard_normal(parameters.size).astype(np.float32)
            result = quantize_result(self.run.settings, parameters, exact, (), None)
            parameters = result.parameters
            record = replace(record, sections=await self.put(result))
        decided = await commit_round(self.place.mailbox, self.host.clock, record)
        self.latest = self.latest.advance(decided, self.host.clock.now())
        self.commits.append(self.latest)
        self.parameters.append(parameters)

    async def put(self, result: AggregationResult) -> tuple[Section, ...]:
        return await write_sections(self.host, self.run, self.latest, result)

    def held(self, version: int) -> HeldVersion:
        return HeldVersion(version, self.commits[version].sections, self.parameters[version])

    async def load(self, version: int, held: int | None = None) -> FlatArray | Rejected:
        return await load_parameters(
            self.source, version, self.commits[version].sections, None if held is None else self.held(held)
        )

    def section_key(self, version: int, name: str) -> str:
        section = find_section(self.commits[version].sections, name)
        assert section is not None
        return section.key


async def create_chain(place: Place, settings: DiLoCo = CHANGES, commits: str = "cccccccc") -> Chain:
    """Return a chain with a commit for each ``c`` and a void round for each ``v``."""
    chain = Chain(place, await create_test_run(place.host(), settings))
    for kind in commits:
        await chain.commit(void=kind == "v")
    return chain


@pytest.fixture
def chain(loop: VirtualLoop, place: Place) -> Chain:
    """Eight versions, of which every third is full."""
    return loop.run_until_complete(create_chain(place))


@pytest.mark.parametrize("master", ["F32", "BF16", "F16"])
@pytest.mark.parametrize("codec", [None, "F32", "BF16", "INT4", "TOPK(64/4096,INT2)"])
async def test_every_path_gives_committed_bytes(place: Place, codec: str | None, master: str) -> None:
    every = 1 if codec is None else 3
    settings = replace(CHANGES, commit_codec=codec, full_every=every, master_dtype=master)  # type: ignore[arg-type]  # names of settings, as given
    chain = await create_chain(place, settings, "ccvcccvvccc")
    for version in range(1, len(chain.commits)):
        committed = chain.parameters[version].tobytes()
        for held in (None, *range(version + 1)):
            found = await chain.load(version, held)
            assert not isinstance(found, Rejected), (version, held, found)
            assert found.tobytes() == committed, (version, held)


async def test_only_every_nth_version_is_full(chain: Chain) -> None:
    full = [version for version, latest in enumerate(chain.commits) if latest.section("parameters")]
    assert full == [0, 3, 6]
    assert all(find_section(head.sections, "change") for head in chain.commits[1:])
    assert (chain.parameters[4] != chain.parameters[3]).all()


async def test_full_versions_may_name_changes_too(place: Place) -> None:
    chain = await create_chain(place, replace(CHANGES, full_every=1), "cc")
    assert all({"parameters", "change"} <= {one.name for one in head.sections} for head in chain.commits[1:])


async def test_recent_version_needs_changes_only(chain: Chain) -> None:
    before = chain.metered.usage.bytes_down
    await chain.load(6, 5)
    small = chain.metered.usage.bytes_down - before
    await chain.load(6)
    assert small < 0.75 * (chain.metered.usage.bytes_down - before - small)


async def test_wrong_digest_falls_back_to_full_version(chain: Chain) -> None:
    wrong = replace(chain.held(5), parameters=chain.parameters[5] + np.float32(0.5))
    found = await load_parameters(chain.source, 6, chain.commits[6].sections, wrong)
    assert not isinstance(found, Rejected) and found.tobytes() == chain.parameters[6].tobytes()
    found = await load_parameters(chain.source, 7, chain.commits[7].sections, replace(wrong, version=6))
    assert not isinstance(found, Rejected) and found.tobytes() == chain.parameters[7].tobytes()


@pytest.mark.parametrize("what", ["change", "parameters", "record"])
async def test_missing_object_is_rejected(chain: Chain, what: str) -> None:
    if what == "record":
        await chain.place.mailbox.delete("commits/000000/0000000014-0")
    else:
        await chain.place.mailbox.delete(chain.section_key(6 if what == "parameters" else 7, what))
    assert isinstance(await chain.load(8), Rejected)
    assert not isinstance(await chain.load(5), Rejected)


async def test_change_with_other_result_is_rejected(chain: Chain) -> None:
    change = find_section(chain.commits[8].sections, "change")
    assert change is not None
    forged = tuple(replace(one, result_sha256="0" * 64) if one == change else one for one in chain.commits[8].sections)
    assert isinstance(await load_parameters(chain.source, 8, forged), Rejected)
    assert isinstance(await load_parameters(chain.source, 8, ()), Rejected)


async def test_node_joins_from_full_version_and_changes(chain: Chain) -> None:
    commits = await load_latest_commits(chain.host, chain.run, {})
    assert commits[0].latest.version == 8 and commits[0].parameters.tobytes() == chain.parameters[8].tobytes()


async def test_garbage_collection_keeps_two_newest_versions(place: Place) -> None:
    chain = await create_chain(place, commits="")
    run_view = RunView(chain.host)
    run_view.update_from_listing([])
    run_view.open_rounds.update(
        {fragment: chain.run.fragment_count + fragment for fragment in range(chain.run.fragment_count)}
    )
    collector = GarbageCollector(chain.host, chain.run, run_view)
    kept = []
    for _ in range(14):
        await chain.commit()
        collector.remember_sections(chain.latest)
        await collector.collect_after_commit(chain.latest, [])
        newest = chain.latest.version
        for version in {newest, max(newest - 1, 0)}:
            found = await chain.load(version)
            assert not isinstance(found, Rejected) and found.tobytes() == chain.parameters[version].tobytes()
        kept.append(len(chain.place.listed("blobs/")) - chain.run.fragment_count)
    assert max(kept) <= 3 + 3 + 2 + 2 and kept[-1] == kept[-4], "it does not grow"


def test_digest_equals_payload_digest() -> None:
    values = np.linspace(-1, 1, 64, dtype=np.float32)
    for name in ("F32", "BF16", "F16"):
        _, data = encode_section("parameters", make_run(CHANGES).layouts[0], get_codec(name), values)
        assert digest_parameters(values, get_codec(name)) == data


def test_void_round_keeps_parameters() -> None:
    parameters = Section("parameters", "a", "0" * 64, "F32")
    outer = Section("outer_state", "b", "1" * 64, "F32")
    assert has_same_parameters((parameters, outer), (parameters,)) and not has_same_parameters((parameters,), ())


# -- joining -----------------------------------------------------------------------------------------------


async def commit_versions(host: Host, run: Run, versions: dict[int, int]) -> dict[int, LatestCommit]:
    """Commit so many versions of each fragment; version v of fragment p has every parameter at 100 p + v."""
    newest = {fragment: make_latest_commit(run, fragment) for fragment in versions}
    for fragment, count in versions.items():
        for version in range(1, count + 1):
            newest[fragment] = await commit_next_round(host, run, newest[fragment], 100.0 * fragment + version)
    return newest


def check_loaded(commits: list[LoadedCommit], expected: dict[int, LatestCommit]) -> None:
    for fragment, latest in expected.items():
        commit = commits[fragment]
        assert (commit.latest.fragment, commit.latest.digest) == (fragment, latest.digest)
        assert (commit.parameters == 100.0 * fragment + latest.version).all() and not commit.merged


@pytest.mark.parametrize("hints", [{}, {0: 40, 1: 5}, {0: 2 * 37}, {1: 2 * 9**9 + 1}, {0: 2 * 40 + 2}])
async def test_newest_commits_are_loaded_despite_wrong_hints(place: Place, hints: dict[int, int]) -> None:
    host = place.host()
    run = await create_test_run(host)
    newest = await commit_versions(host, run, {0: 40, 1: 5})
    check_loaded(await load_latest_commits(host, run, hints), newest)


async def test_hint_for_other_fragment_is_ignored(place: Place) -> None:
    host = place.host()
    run = await create_test_run(host)
    newest = await commit_versions(host, run, {0: 4, 1: 9})
    check_loaded(await load_latest_commits(host, run, {0: newest[1].record.round if newest[1].record else 0}), newest)


async def test_new_run_is_loaded_from_manifest(place: Place) -> None:
    host = place.host()
    run = await create_test_run(host, model=ToyModel(fill=3.0))
    commits = await load_latest_commits(host, run, {})
    assert [commit.latest.version for commit in commits] == [0, 0]
    assert all((commit.parameters == 3.0).all() for commit in commits)


async def test_timing_starts_when_node_joins(place: Place) -> None:
    host = place.host()
    run = await create_test_run(host)
    await commit_versions(host, run, {0: 3, 1: 0})
    await host.clock.sleep(50.0)
    commits = await load_latest_commits(host, run, {})
    assert {commit.latest.committed_at for commit in commits} == {host.clock.now()}


@pytest.mark.parametrize("length", [10, 300])
async def test_joining_with_hint_takes_few_requests(place: Place, length: int) -> None:
    host = place.host()
    run = await create_test_run(host)
    await commit_versions(host, run, {0: length, 1: length})
    metered = MeteredMailbox(place.mailbox)
    await load_latest_commits(
        place.host("b", metered), run, {fragment: 2 * (length - 1) + fragment for fragment in (0, 1)}
    )
    assert metered.usage.gets <= 2 * 6 and metered.usage.requests == metered.usage.gets


@pytest.mark.parametrize("damage", ["missing", "corrupt"])
async def test_unreadable_commit_is_waited_for(place: Place, damage: str) -> None:
    host = place.host()
    run = await create_test_run(host)
    newest = await commit_versions(host, run, {0: 2, 1: 1})
    section = newest[0].section("parameters")
    assert section is not None
    await place.mailbox.delete(section.key)
    if damage == "corrupt":
        await place.mailbox.put(section.key, b"garbage")
    loading = asyncio.ensure_future(load_latest_commits(host, run, {}))
    await asyncio.sleep(5.0)
    assert not loading.done()
    assert {event.key for event in place.events(ObjectIgnored)} == {section.key}
    newest[0] = await commit_next_round(host, run, newest[0], 3.0)
    check_loaded(await loading, newest)


async def test_suspended_node_reads_again(place: Place) -> None:
    """Found by seed 287: a payload was missed once, and the process was suspended while it asked for a repair."""
    run = await create_test_run(place.host())

    class Suspended:
        """Misses the first payload once, and hangs when a repair is requested."""

        key = run.manifest.parameters[0].key

        def __getattr__(self, name: str) -> Any:
            return getattr(place.mailbox, name)

        async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
            if key == self.key:
                self.key = ""
                return None
            return await place.mailbox.get(key, limit=limit)

        async def put(self, key: str, body: Body) -> None:
            if key == MissingPayloadKey(0).path:
                await asyncio.sleep(2 * TIMEOUTS.lease)
            await place.mailbox.put(key, body)

    joiner = place.host("b", Suspended())  # type: ignore[arg-type]  # the rest is forwarded
    assert [commit.latest.version for commit in await load_latest_commits(joiner, run, {})] == [0] * run.fragment_count
    assert place.events(CommitSkipped) == []


async def test_garbage_in_commit_log_is_skipped(place: Place) -> None:
    host = place.host()
    run = await create_test_run(host)
    for version in range(1, 8):
        await place.mailbox.put(commit_key(2 * version, 0), b"garbage")
    newest = await commit_versions(host, run, {0: 6, 1: 0})
    check_loaded((await load_latest_commits(host, run, {}))[:1], {0: newest[0]})


# -- formats -----------------------------------------------------------------------------------------------


def apply_steps(settings: DiLoCo, count: int, delta: float, start: float = 1.0) -> tuple[FlatArray, list[FlatArray]]:
    """Return the parameters and the outer state after so many commits of a constant delta."""
    values, state = np.full(64, start, np.float32), OuterState(())
    settings = settings.for_size(values.size)
    names = settings.outer.state_names()
    state = OuterState(tuple(np.zeros(64, np.float32) for _ in names))
    for version in range(1, count + 1):
        master = values.copy() if state.residual is None else values + state.residual
        arrays = tuple(part.copy() for part in state.arrays)
        settings.outer.step(master, np.full(64, delta, np.float32), arrays, version)
        result = quantize_result(settings, values, master, arrays, None)
        values, state = result.parameters, result.outer_state
    return values, list(state.arrays)


@pytest.mark.parametrize(
    ("formats", "moves"),
    [
        ({}, True),
        ({"master_dtype": "BF16"}, True),
        ({"master_dtype": "BF16", "residual_dtype": "BF16"}, True),
        ({"master_dtype": "BF16", "residual_dtype": None}, False),
        ({"commit_codec": "INT2"}, True),
        ({"commit_codec": "TOPK(1024/4096,INT2)", "full_every": 4}, True),
        ({"commit_codec": "TOPK(1024/4096,INT2)", "residual_dtype": None}, False),
    ],
)
def test_rounding_residual_is_kept_for_next_step(formats: dict[str, Any], moves: bool) -> None:
    settings = replace(SETTINGS, outer=SGD(), **formats)
    values, _ = apply_steps(settings, 200, 1e-4)
    expected, _ = apply_steps(replace(SETTINGS, outer=SGD()), 200, 1e-4)
    near = np.abs(values - expected) < 0.005
    assert near.all() == moves
    assert np.abs(expected - 0.98).max() < 1e-5


def test_rounded_momentum_stays_close() -> None:
    settings = replace(SETTINGS, outer=Nesterov(warmup=0.0), momentum_dtype="BF16")
    exact, _ = apply_steps(replace(settings, momentum_dtype="F32"), 20, 1e-3)
    coarse, _ = apply_steps(settings, 20, 1e-3)
    np.testing.assert_allclose(coarse, exact, atol=1e-2)


def test_change_is_added_before_rounding() -> None:
    parameters, change = np.full(4, 1.0, np.float32), encode_fragment(get_codec("F32"), np.full(4, 2.0**-9, np.float32))
    assert (apply_change(parameters, change, get_codec("BF16")) == 1.0).all()
    assert (apply_change(parameters, change, get_codec("F32")) == 1.0 + 2.0**-9).all()
