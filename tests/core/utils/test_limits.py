import dataclasses
import json
import math
import sys
from functools import partial

import numpy as np
import pytest

import gradientmail_core as gm
from gradientmail_core.modes.patterns.ranks import MAX_RANKS
from gradientmail_core.protocol.job_records import Assignment, Job, parse_assignment
from gradientmail_core.protocol.pattern_records import MAX_UNITS
from gradientmail_core.protocol.records import MAX_PARTICIPANTS
from gradientmail_core.protocol.step_sets import NO_STEPS
from gradientmail_core.protocol.strict_json import MAX_COUNT, canonical_json
from gradientmail_core.session.runtime.environment_variables import algorithm_from_env
from gradientmail_core.tools.cli.model_size import count_parameters
from gradientmail_core.utils.limits import LIMITS, MAX_WHOLE
from tests.simulator.node import ToyModel

NO_NUMBERS = (math.nan, "many", [2], 1j, 10**400, -(10**400))
SETTINGS = [kind for name in gm.__all__ if hasattr(kind := vars(gm).get(name), "_set_named")]
NUMERIC_FIELDS = [
    (kind, field.name)
    for kind in SETTINGS
    for field in dataclasses.fields(kind)
    if {int, float} & {field.type, *getattr(field.type, "__args__", ())}
]
CONFIG = {"hidden_size": 896, "num_hidden_layers": 24, "vocab_size": 151936, "intermediate_size": 4864}


def make_session(**options) -> gm.Session:
    return gm.Session(ToyModel(), mailbox=gm.MemoryMailbox(), callbacks=(), **options)


def assert_refused(call, name, values) -> None:
    for value in values:
        with pytest.raises(gm.ConfigurationError, match=name):
            call(**{name: value})


def test_limits_are_those_of_the_stored_format() -> None:
    assert [LIMITS[name].most for name in ("min_nodes", "ranks", "units")] == [MAX_PARTICIPANTS, MAX_RANKS, MAX_UNITS]
    assert MAX_WHOLE == MAX_COUNT


@pytest.mark.parametrize(("kind", "name"), NUMERIC_FIELDS)
def test_algorithms_name_a_bad_number(kind, name) -> None:
    assert_refused(kind, name, (math.nan, math.inf, -2, "many", [2], 1j, -(10**400)))


@pytest.mark.parametrize(
    "name", ["min_nodes", "ranks", "lease_timeout", "progress_timeout", "close_timeout", "grace", "max_cost"]
)
def test_session_names_a_bad_number(name) -> None:
    assert_refused(make_session, name, (*NO_NUMBERS, -1))


def test_messages_say_what_works() -> None:
    with pytest.raises(gm.ConfigurationError, match=r"min_nodes is '2', which is text\..* without quotes"):
        make_session(min_nodes="2")
    with pytest.raises(gm.ConfigurationError, match=r"too large\. Use a whole number from 1, at most 4,096"):
        make_session(min_nodes=10**6)


def test_methods_name_a_bad_number_and_the_session_continues() -> None:
    with make_session(progress_timeout=math.inf, close_timeout=math.inf, min_nodes=np.int64(1)) as session:
        for name in ("units", "block", "ahead"):
            assert_refused(partial(session.shared_queue, units=3, load=int), name, (*NO_NUMBERS, 1.5))
        for name in ("count", "timeout"):
            assert_refused(partial(session.barrier, "start", count=1), name, NO_NUMBERS)
        assert_refused(session.close, "within", NO_NUMBERS)
        assert_refused(session.expect_last_step, "step", NO_NUMBERS)
        session.step(sys.maxsize)
    assert session.token_accounting.merged > 0


def test_other_kinds_of_numbers_are_stored_as_plain_ones() -> None:
    given = gm.DiLoCo(sync_every=1e2, global_batch_size=np.int64(64)).shared_settings()
    assert canonical_json(given) == canonical_json(gm.DiLoCo(sync_every=100, global_batch_size=64).shared_settings())
    assignment = Assignment("0" * 32, "0", Job(1e3, sys.maxsize, np.int64(5)), NO_STEPS, NO_STEPS)
    assert parse_assignment(assignment.encode(), assignment.run).job == Job(1000, MAX_WHOLE, 5)


def test_endless_job_is_refused_and_the_longest_one_trains() -> None:
    with make_session(split_work=True) as session:
        for data, length in ((range(sys.maxsize), {}), (range(10**30), {}), ([1, 2], {"epochs": MAX_WHOLE})):
            with pytest.raises(gm.ConfigurationError, match=r"too large.* until you stop it"):
                session.split(data, **length)
        for expected, step in zip(range(3), session.split(range(MAX_WHOLE)), strict=False):
            assert step == expected
            session.step()


@pytest.mark.parametrize("text", ["nan", "inf", "1e30", "-1", "9" * 5000], ids=lambda text: text[:5])
def test_variables_are_named(text, monkeypatch) -> None:
    for name in ("SYNC_EVERY", "FRAGMENTS", "GRACE_SECONDS", "GLOBAL_BATCH_SIZE", "MAX_COST", "GRACE", "THREADS"):
        with monkeypatch.context() as patch, pytest.raises(gm.ConfigurationError, match=f"GRADIENTMAIL_{name}"):
            patch.setenv(f"GRADIENTMAIL_{name}", text)
            make_session(algorithm=algorithm_from_env({f"GRADIENTMAIL_{name}": text}))


def test_sizes_in_a_config_may_be_text_or_floats(tmp_path) -> None:
    sizes = set()
    for kind in (int, float, str):
        (tmp_path / "config.json").write_text(json.dumps({name: kind(value) for name, value in CONFIG.items()}))
        sizes.add(count_parameters(tmp_path).parameters)
    assert len(sizes) == 1


@pytest.mark.parametrize("name", CONFIG)
def test_bad_size_in_a_config_is_named(name, tmp_path) -> None:
    def count(**changed) -> None:
        (tmp_path / "config.json").write_text(json.dumps(CONFIG | {"model_type": "llama"} | changed))
        count_parameters(tmp_path)

    assert_refused(count, name, (math.nan, math.inf, 10**12, 10**400, 1.5, "4,864", "4.000"))


def test_huge_or_deep_config_is_refused(tmp_path) -> None:
    with (tmp_path / "config.json").open("wb") as file:
        file.truncate(2**25)
    with pytest.raises(gm.ConfigurationError, match="limit of 16 MiB"):
        count_parameters(tmp_path)
    (tmp_path / "config.json").write_text("[" * 10**6)
    with pytest.raises(gm.ConfigurationError, match="not a model configuration"):
        count_parameters(tmp_path)
