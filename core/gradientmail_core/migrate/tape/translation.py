"""Translates the records and saved states of the first release (git commit c57d8d8) to today's field names.

These functions only rename and add fields. What they don't recognize stays as it is, and today's parsers judge it.
"""

from collections.abc import Callable, Mapping
from typing import Final, TypeAlias

from gradientmail_core.algorithms.gossip import ALGORITHM_NAME as GOSSIP

Json: TypeAlias = dict[str, object]

_SECTION_NAMES: Final = {"theta": "parameters", "outer": "outer_state"}
_DROPPED_GOSSIP_SETTINGS: Final = ("average_momentum", "mean_every", "partition", "probe_every", "strengthen")


def translate_manifest(old: object) -> Json:
    """Translate a manifest of the first release to format 1, with settings under which the run continues unchanged."""
    manifest = _rename(
        old,
        store="create_guarantee",
        closers="aggregators",
        frozen="frozen_fingerprint",
        theta="parameters",
        listed="list_before_get",
    )
    return manifest | {
        "algorithm": _translate_settings(manifest.get("algorithm")),
        "parameters": _map(_translate_section, manifest.get("parameters")),
        "attribute": None,
    }


def _translate_settings(old: object) -> Json:
    """Translate the algorithm's settings in a manifest of the first release: rename, drop and add fields."""
    settings = _rename(old, rounds="mixes_per_round")
    outer = _rename(settings.get("outer"))
    if outer.get("name") == "Nesterov":  # its momentum didn't depend on the length of a round
        settings["outer"] = outer | {"inner_memory": 0.0}
    if settings.get("name") == GOSSIP:
        return {name: value for name, value in settings.items() if name not in _DROPPED_GOSSIP_SETTINGS}
    return settings | {"merge": _rename(settings.get("merge"), direct_roles="mean_roles"), "max_cost": None}


def translate_round(old: object) -> Json:
    """Translate a commit record of the first release to format 1.

    ``reached_step`` is 0, which it never is in today's records of a round with steps. The section ``roll``, a complete
    list of more than 64 participants, is left out: only nodes that waited for the round have read it.
    """
    record = _rename(old, closer="aggregator", others="unlisted_participants")
    estimates = _rename(
        record.get("estimates"),
        step="step_seconds",
        quorum="quorum_seconds",
        sync="commit_seconds",
        grace="grace_seconds",
        norm="delta_norm",
    )
    sections = _map(_translate_section, record.get("sections"))
    return record | {
        "sections": [section for section in sections if section.get("name") != "roll"],
        "participants": _map(lambda participant: _rename(participant) | {"loss": None}, record.get("participants")),
        "estimates": estimates | {"lag_steps": 0.0, "slowest_step_seconds": 0.0},
        "reached_step": 0,
    }


def _translate_section(old: object) -> Json:
    """Translate a section (a record's reference to a stored payload) of the first release to today's names."""
    section = _rename(old, makes="result_sha256")
    name = str(section.get("name"))
    return section | {"name": _SECTION_NAMES.get(name, name)}


def translate_roster(old: object) -> Json:
    """Translate the roster of a gossip round from the first release to format 1, by dropping obsolete fields."""
    return {name: value for name, value in _rename(old).items() if name not in ("strong", "l2", "js")}


def translate_session_state(state: Mapping[str, object]) -> Mapping[str, object]:
    """Translate a ``Session.state_dict()`` of the first release to today's form. A newer one is returned as is."""
    if "tracks" not in state:
        return state
    new = _rename(dict(state), lead="step_offset", poisoned="poisoned_snapshots", books="token_totals")
    names = {"record": "record_digest", "due": "due_step", "step_then": "aligned_step", "tokens_then": "aligned_tokens"}
    new["counters"] = _map(lambda counters: _rename(counters, **names), new.pop("tracks"))
    new["alignments"] = _map(lambda alignment: _rename(alignment, rebased="rebases"), new.get("alignments"))
    return new | {"joined_at_step": 0}


def remap_session_commits(state: Mapping[str, object], commits: Mapping[str, tuple[int, str]]) -> Json:
    """Return a copy of a session's state that refers to the converted commits instead of the old ones.

    Args:
        state: The result of :func:`translate_session_state`.
        commits: Maps the digest of each old commit to the version and the digest of the converted one.
    """

    def move_counters(old: object) -> Json:
        """Return a fragment's counters with the version and the digest of the converted commit."""
        counters = _rename(old)
        moved = commits.get(str(counters.get("record_digest")))
        if moved is None:
            return counters
        version, record_digest = moved
        return counters | {"version": version, "record_digest": record_digest}

    def move_residual(old: object) -> object:
        """Return a residual's entry with the digest of the converted commit."""
        moved = commits.get(str(_rename(old).get("record")))
        if moved is None:
            return old
        _, record_digest = moved
        return _rename(old) | {"record": record_digest}

    residuals = state.get("residuals")
    return {
        **state,
        "counters": _map(move_counters, state.get("counters")),
        "residuals": [move_residual(residual) for residual in residuals] if isinstance(residuals, list) else residuals,
    }


def translate_trainer_state(old: object) -> Json:
    """Translate the trainer's part of a remote checkpoint from the first release to today's field names.

    Only the states of the Hugging Face and mlx-lm plugins change.
    """
    state = _rename(old)
    match state:
        # The Hugging Face plugin stores a dictionary as rows of a key and its value.
        case {"trainer": {"dict": list(rows)}} if any(_key_of(row) == "num_input_tokens_seen" for row in rows):
            renamed = [["data_position", *row[1:]] if _key_of(row) == "stream" else row for row in rows]
            return state | {"trainer": {"dict": renamed}}
        case {"others": {"place": {"drawn": _, "began": _} as place, **others}}:  # the mlx-lm plugin
            position = _rename(place, drawn="read_batches", began="start_state", now="current_state")
            return state | {"others": others | {"position": position}}
        case _:
            return state


def translate_progress(content: object) -> object:
    """Translate an old ``gradientmail.json``, from a checkpoint of the Hugging Face Trainer, to today's form.

    Any other content is returned as it is.
    """
    if not isinstance(content, dict) or "stream" not in content:
        return content
    return {"global_step": 0, "rounds": 0, "session": {}, "stage": {}} | _rename(content, stream="data_position")


def _key_of(row: object) -> object:
    """Return the first item of a ``[key, value]`` row, or None if ``row`` is empty or no list."""
    return row[0] if isinstance(row, list) and row else None


def _rename(old: object, /, **names: str) -> Json:
    """Return a copy of a JSON object whose keys are renamed as ``old_key="new_key"`` says.

    Returns an empty dictionary if ``old`` is no dictionary. So without ``names``, this only makes a safe copy.
    """
    return {names.get(name, str(name)): value for name, value in old.items()} if isinstance(old, dict) else {}


def _map(translate: Callable[[object], Json], items: object) -> list[Json]:
    """Apply ``translate`` to each item of a JSON list. Return an empty list if ``items`` is no list."""
    return [translate(item) for item in items] if isinstance(items, list) else []
