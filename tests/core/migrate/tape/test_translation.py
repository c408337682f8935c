import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gradientmail_core.migrate.tape import translation
from gradientmail_core.protocol.records import RoundRecord, parse_round
from gradientmail_core.protocol.strict_json import canonical_json
from tests.released.stored_runs import TAPE, unpack

WORDS = st.sampled_from(["theta", "algorithm", "outer", "name", "sections", "tracks", "trainer", "dict", "others"])
VALUES = st.recursive(
    st.none() | st.integers() | WORDS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(WORDS, inner),
    max_leaves=10,
)


@settings(max_examples=25, derandomize=True)
@given(st.dictionaries(WORDS, VALUES, max_size=4))
def test_any_json_gives_json(value):
    state = translation.remap_session_commits(translation.translate_session_state(value), {})
    records = [translate(value) for translate in (translation.translate_manifest, translation.translate_round)]
    assert canonical_json([state, *records, translation.translate_trainer_state(value)])


def test_round_with_a_long_list_keeps_its_count(tmp_path):
    old = json.loads((unpack(TAPE, "preset", tmp_path) / "tape/000000/0000000002-0").read_text())
    old["sections"].append(old["sections"][0] | {"name": "roll", "codec": "JSON"})
    record = parse_round(canonical_json(translation.translate_round(old | {"others": 70})), old["run"], 2)
    assert isinstance(record, RoundRecord) and record.participant_count == 72 and record.participants_section is None


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (
            {"trainer": {"dict": [["num_input_tokens_seen", 3], ["stream", {"dict": []}]]}},
            {"trainer": {"dict": [["num_input_tokens_seen", 3], ["data_position", {"dict": []}]]}},
        ),
        (
            {"others": {"place": {"rows": 2, "drawn": 3, "began": [1], "now": [2]}}},
            {"others": {"position": {"rows": 2, "read_batches": 3, "start_state": [1], "current_state": [2]}}},
        ),
        ({"trainer": {"dict": [["stream", 1]]}}, {"trainer": {"dict": [["stream", 1]]}}),
        ({"others": {"place": {"line": 1}}}, {"others": {"place": {"line": 1}}}),
    ],
)
def test_only_the_states_of_plugins_are_renamed(old, new):
    assert translation.translate_trainer_state(old) == new


def test_old_file_in_a_checkpoint_of_the_trainer_is_read(tmp_path):
    from gradientmail_hf.local_checkpoint_file import Progress, read_progress

    old = {"node": "a", "global_step": 4, "rounds": 2, "session": {"tracks": []}, "stream": {"pass": 1}}
    (tmp_path / "gradientmail.json").write_text(json.dumps(old))
    assert read_progress(tmp_path) == Progress("a", 4, 2, {"tracks": []}, {"pass": 1}, {})
