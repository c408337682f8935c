import os
import subprocess
import sys
import threading
import time

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradientmail_core.tensors import kernels
from gradientmail_core.tensors.kernels import BLOCK

SIZES = [0, 1, 7, BLOCK - 1, BLOCK, BLOCK + 1, 5 * BLOCK + 13]


def make_noise(size: int, seed: int = 0) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(size, dtype=np.float32)


@pytest.mark.parametrize("size", SIZES)
def test_blocks_cover_every_element_once(size):
    blocks, lock = [], threading.Lock()

    def work(start, stop):
        with lock:
            blocks.append((start, stop))

    kernels.for_blocks(size, work)
    blocks.sort()
    assert [start for start, _ in blocks] == list(range(0, size, BLOCK))
    assert all(stop == min(start + BLOCK, size) for start, stop in blocks)


@pytest.mark.parametrize("size", SIZES)
def test_elementwise_operations_match_numpy(size):
    a, b, out = make_noise(size), make_noise(size, 1), np.empty(size, np.float32)
    kernels.subtract(a, b, out)
    assert np.array_equal(out, a - b)
    kernels.add(a, b, out)
    assert np.array_equal(out, a + b)
    kernels.copy(a, out)
    assert np.array_equal(out, a)
    kernels.subtract(a, b, a)
    assert np.array_equal(a, out - b)


@pytest.mark.parametrize("bad", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("place", [0, BLOCK, 4 * BLOCK + 2])
def test_single_non_finite_value_is_found(bad, place):
    values = make_noise(4 * BLOCK + 3)
    assert kernels.is_finite(values)
    values[place] = bad
    assert not kernels.is_finite(values)


def sum_of_squares(values):
    return kernels.sum_blocks(values.size, lambda i, j: float(np.square(values[i:j], dtype=np.float64).sum()))


@settings(max_examples=20, deadline=None)
@given(size=st.integers(0, 3 * BLOCK), seed=st.integers(0, 9))
def test_sums_match_fp64(size, seed):
    a, b = make_noise(size, seed), make_noise(size, seed + 10)
    assert sum_of_squares(a) == pytest.approx(float(np.sum(a.astype(np.float64) ** 2)), rel=1e-12)
    assert kernels.dot(a, b) == pytest.approx(float(np.sum(a.astype(np.float64) * b)), abs=1e-3)


def test_sums_do_not_depend_on_threads_or_cpu():
    code = (
        "import numpy as np; from gradientmail_core.tensors import kernels as k;"
        "a = np.random.default_rng(3).standard_normal(7 * k.BLOCK + 5, dtype=np.float32);"
        "print(k.thread_count(), k.sum_blocks(a.size, lambda i, j: (a[i:j].astype(float) ** 2).sum()).hex(),"
        "k.checksum(a))"
    )
    features = "AVX512_SPR AVX512_ICL X86_V4 X86_V3 AVX512F AVX2 FMA3"

    def child(threads, disabled):
        environment = os.environ | {"GRADIENTMAIL_THREADS": threads, "NPY_DISABLE_CPU_FEATURES": disabled}
        command = [sys.executable, "-W", "ignore", "-c", code]
        count, *sums = subprocess.run(
            command, env=environment, check=True, capture_output=True, text=True
        ).stdout.split()
        assert count == threads
        return sums

    assert child("1", "") == child("5", features)


def test_blocks_are_added_in_order():
    values = make_noise(9 * BLOCK).reshape(9, BLOCK) * np.float32([1, 3e4, 1e-4, 2e3, 7, 1e-2, 5e4, 1e-3, 9])[:, None]
    expected = 0.0
    for block in values.astype(np.float64):
        expected += float(np.add.reduce(block * block))
    assert sum_of_squares(values.reshape(-1)) == expected


def test_exception_on_any_thread_is_raised(monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_THREADS", "2")
    for fails_in_caller in (True, False):
        both_at_work, caller = threading.Barrier(2, timeout=30), threading.get_ident()

        def work(index, barrier=both_at_work, caller=caller, fails_in_caller=fails_in_caller):
            if index < 2:
                barrier.wait()
                if (threading.get_ident() == caller) == fails_in_caller:
                    raise ValueError(f"item {index}")

        with pytest.raises(ValueError, match="item"):
            kernels.for_each(8, work)
    test_elementwise_operations_match_numpy(5 * BLOCK)


def test_nested_calls_stay_on_their_thread(monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_THREADS", "2")
    both_at_work, caller, seen = threading.Barrier(2, timeout=30), threading.get_ident(), set()

    def work(index):
        both_at_work.wait()
        if threading.get_ident() == caller:
            kernels.for_each(4, lambda _: (seen.add(threading.get_ident()), time.sleep(0.02)))

    kernels.for_each(2, work)
    assert seen == {caller}


def test_concurrent_callers_get_their_results():
    values = make_noise(9 * BLOCK)
    expected, results = sum_of_squares(values), []
    callers = [threading.Thread(target=lambda: results.append(sum_of_squares(values))) for _ in range(8)]
    for caller in callers:
        caller.start()
    for caller in callers:
        caller.join()
    assert results == [expected] * 8


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_forked_child_creates_its_own_threads():
    code = (
        "import os, numpy as np; from gradientmail_core.tensors import kernels as k;"
        "a = np.ones(9 * k.BLOCK, np.float32); k.sum_blocks(a.size, lambda i, j: a[i:j].sum()); pid = os.fork();"
        "os._exit(0 if k.sum_blocks(a.size, lambda i, j: a[i:j].sum()) == a.size else 1) if pid == 0 else None;"
        "raise SystemExit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))"
    )
    environment = os.environ | {"GRADIENTMAIL_THREADS": "3"}
    assert subprocess.run([sys.executable, "-W", "ignore", "-c", code], env=environment, timeout=60).returncode == 0


def test_checksum_notices_changed_bits_and_moved_values():
    values = make_noise(kernels.SPAN + 2048 + 3)
    variants = [values, values[:-1], -values, np.roll(values, 2), np.roll(values, 1024)]
    for place in (0, 1, 1025, kernels.SPAN + 7, values.size - 1):
        for bit in (0, 31):
            variants.append(values.copy())
            variants[-1].view(np.uint32)[place] ^= np.uint32(1 << bit)
    assert len(set(map(kernels.checksum, variants))) == len(variants)


def test_checksum_is_the_one_that_runs_have_stored():
    assert kernels.checksum(np.arange(kernels.SPAN + 1027, dtype=np.float32)) == (
        "fff0c832b7711560ce2bdd47fe77fcfc52d649250bf86d6327656d66bfb02953"
    )
