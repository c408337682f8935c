"""The checker finds violations in a stored run. tests/scenarios runs it on whole simulations."""

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.node.learner.messages import LoadedCommit
from tests.simulator.invariants import InvariantChecker
from tests.simulator.node import SimulatedNode, wait_until_done
from tests.simulator.virtual_time import VirtualClock, VirtualLoop

SETTINGS = DiLoCo(sync_every=4, fragments=2)


async def train(loop: VirtualLoop) -> tuple[MemoryMailbox, InvariantChecker, SimulatedNode]:
    """Run one node to the end, and return its store, the checker and the node."""
    store = MemoryMailbox("run")
    checker = InvariantChecker(SETTINGS, loop, store)
    node = SimulatedNode("a", store, SETTINGS, VirtualClock(loop), seed=1, steps=20)
    node.on_commit = checker.on_commit
    checker.on_launch(node)
    await wait_until_done([node.launch()])
    return store, checker, node


async def find_violations(checker: InvariantChecker) -> str:
    """All violations in the run's final state."""
    await checker.check_final_state()
    return "\n".join(checker.violations)


async def first_key(store: MemoryMailbox, prefix: str, last: bool = False) -> str:
    keys = sorted([entry.key async for entry in store.list(prefix)])
    return keys[-1 if last else 0]


async def test_correct_run_has_no_violations(loop: VirtualLoop) -> None:
    _, checker, _ = await train(loop)
    assert await find_violations(checker) == ""


async def test_missing_record_is_found(loop: VirtualLoop) -> None:
    store, checker, _ = await train(loop)
    await store.delete(await first_key(store, "commits/"))
    assert "does not follow" in await find_violations(checker)


async def test_missing_payload_is_found(loop: VirtualLoop) -> None:
    store, checker, _ = await train(loop)
    await store.delete(await first_key(store, "blobs/", last=True))
    assert "misses a payload" in await find_violations(checker)


async def test_wrong_final_parameters_are_found(loop: VirtualLoop) -> None:
    _, checker, node = await train(loop)
    next(iter(node.model.values.values()))[0] += 1.0
    assert "other parameters" in await find_violations(checker)


async def test_two_contents_of_a_version_are_found(loop: VirtualLoop) -> None:
    _, checker, node = await train(loop)
    assert node.engine is not None and node.learner is not None
    state = node.engine.fragments[0].state
    checker.on_commit(LoadedCommit(state.latest, state.parameters, merged=True))
    checker.on_commit(LoadedCommit(state.latest, state.parameters + 1, merged=True))
    assert "has two contents" in await find_violations(checker)
