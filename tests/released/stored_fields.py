"""Lists the keys and fields that each format stores: ``python -m tests.released.stored_fields``.

The command writes ``format-N.txt`` for new formats, and never changes an existing list. To add a format, add a function
to :data:`WRITERS` that yields what a run of that format stores in addition, or in another way.
"""

import json
import re
import sys
import tempfile
import zlib
from dataclasses import replace
from pathlib import Path
from typing import get_args

import numpy as np
import torch

import gradientmail_core as gm
from gradientmail_core.adapters.data.same_tokens import probe_tokens
from gradientmail_core.adapters.description.torch_description import describe_held_out
from gradientmail_core.adapters.torch.checkpoint import TorchCheckpoint
from gradientmail_core.algorithms import default_codec
from gradientmail_core.job.ending import Ending
from gradientmail_core.job.script_weights import ScriptWeights, WeightsRecord
from gradientmail_core.protocol import gossip_records, job_records, keys, pattern_records, records, training_records
from gradientmail_core.protocol.committed_payloads import encode_section
from gradientmail_core.protocol.copy_records import copy_record_key, encode_copy_record
from gradientmail_core.protocol.description_record import Description
from gradientmail_core.protocol.format_versions import NEWEST_FORMAT
from gradientmail_core.protocol.log_reports import Count, NodeLog, Report, report_key
from gradientmail_core.protocol.logged_numbers import LOGS, LoggedNumbers
from gradientmail_core.protocol.model_files import (
    FILE_NAMES,
    ModelFiles,
    model_files_key,
)
from gradientmail_core.protocol.model_output import ModelOutput
from gradientmail_core.protocol.saved_state import decode_state
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.protocol.strict_json import canonical_json
from gradientmail_core.protocol.trainer_profile import TrainerProfile
from gradientmail_core.session.driver.kept_state import state_key
from gradientmail_core.session.driver.shared_evaluations import RATES, SWAPPED
from gradientmail_core.session.outputs.once import Once
from gradientmail_core.tensors.codecs import get_codec
from gradientmail_core.tensors.kernels import checksum
from gradientmail_core.tensors.schema import ROLES, FragmentLayout, Piece
from tests.core.protocol.records import CLAIM, MANIFEST, ROUND, RUN, SNAPSHOT
from tests.released import job_program
from tests.released.stored_runs import unpack

FOLDER = Path(__file__).parent
SHA = "1" * 64
LATER_SECTIONS = ("copy",)
CODECS = ("F32", "F16", "BF16", "F8_E4M3", "F4_E3M0", "INT8", "INT4", "INT2", "TOPK(64/4096,INT2)")
ALGORITHMS = (
    *(gm.Isotropic, gm.Nesterov, gm.HeavyBall, gm.SGD, gm.Adam, gm.WeightedMean, gm.Rda, gm.TrimmedMean, gm.Median),
    *(gm.ByBytes, gm.Strided, gm.All, gm.Nothing, gm.Pair, gm.Peers),
)


def list_fields(name, value):
    """The paths of all fields in a JSON value. Values don't count: a new default is no new format."""
    if isinstance(value, dict):
        yield name
        for key, inner in value.items():
            is_algorithm = isinstance(inner, dict) and key in ("outer", "merge", "partition", "mix1", "mix2")
            yield from [f"{name}.{key}"] if is_algorithm else list_fields(f"{name}.{key}", inner)
    elif isinstance(value, list) and value:
        for item in value:
            yield from list_fields(f"{name}[]", item)
    else:
        yield name


def _encode_before_format_4(manifest, number):
    missing = {"base", "splits_work", *(["readable_since"] if number == 1 else [])}
    fields = json.loads(replace(manifest, format=number).encode())
    return canonical_json({name: value for name, value in fields.items() if name not in missing})


def list_records():
    """Records with every list filled, and the words that may stand in them."""
    payload = gossip_records.PayloadReference(keys.blob_key(2, "a", SHA), SHA, "F32")
    full = replace(ROUND, shares=(records.BatchShare("a", 1, 1.0),))
    examples = {
        "manifest": _encode_before_format_4(MANIFEST, 1),
        "commit": full.encode(),
        "participants": records.encode_participants(full),
        "snapshot": SNAPSHOT.encode(),
        "claim": CLAIM.encode(),
        "roster": gossip_records.RosterRecord(
            RUN, 1, "a", "0", "0", (gossip_records.Member("a", "0"),), ("a",), True
        ).encode(),
        "mean": gossip_records.MeanRecord(RUN, 1, 0, "a", "0", ("a",), SHA, payload, None, 0.0, 0).encode(),
        "share": gossip_records.ShareRecord(RUN, 1, "start", 0, "a", "0", "", 0, SHA, "F32", 1, 1).encode(),
        "unit": pattern_records.UnitRecord(RUN, "a", "0", 1).encode(),
    }
    for name, body in examples.items():
        yield from list_fields(name, json.loads(body))
        yield f"{name} has format {json.loads(body).get('format')}"
    for name, words in {
        "section": [name for name in get_args(records.SectionName) if name not in LATER_SECTIONS],
        "refusal": [name for name in get_args(records.RefusalReason) if name != "unusual"],
        "node state": get_args(keys.NodeState),
        "role": ROLES,
    }.items():
        yield from (f"{name} {word}" for word in words)
    yield from list_fields("diloco", gm.DiLoCo().shared_settings())
    yield from list_fields("gossip", gm.FactoredGossip().shared_settings())
    for algorithm in ALGORITHMS:
        yield from list_fields(algorithm.__name__, algorithm().settings())


def list_keys():
    paths = (
        keys.HeartbeatKey("a", 1, "t", 2, "0" * 16),
        keys.CommitHintKey(1, 3),
        keys.ClaimKey(3, 1),
        keys.SnapshotKey(3, "a"),
        keys.MissingPayloadKey(3),
        gossip_records.RosterKey(3),
        gossip_records.MeanKey(3, 1, True),
        gossip_records.MeanKey(3, 1, False),
        *(gossip_records.ShareKey(3, kind, 1, "a") for kind in get_args(gossip_records.ShareKind)),
        *(pattern_records.UnitKey("data", 3, action, 1) for action in get_args(pattern_records.UnitAction)),
    )
    texts = (
        keys.MANIFEST,
        keys.creation_key(1),
        keys.syncer_key(1),
        keys.commit_key(10_003, 1),
        keys.blob_key(3, "a", SHA, compressed=True),
        keys.participants_key(3, "a", SHA),
    )
    yield from (f"key {key}" for key in (*texts, *(each.path for each in paths)))


def list_payloads():
    """The header of a payload in each codec. It says how many values of which type are stored."""
    layout = FragmentLayout(0, (Piece("w", (2, 4096), 0, (0, 2)),))
    for codec in CODECS:
        body = bytes(encode_section("parameters", layout, get_codec(codec), np.zeros(layout.size, np.float32))[0])
        yield f"payload {codec} {body[8 : 8 + int.from_bytes(body[:8], 'little')].decode().strip()}"


def list_run(**options):
    """What a node leaves that is taken away: a checkpoint or a handover, and the objects of shared work."""
    with tempfile.TemporaryDirectory() as folder:
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.Adam(model.parameters())
        if options.pop("has_checkpoint", False):
            options["remote_checkpoint"] = TorchCheckpoint(model, optimizer)
        with gm.Session(model, mailbox=folder, node="a", ranks=1, callbacks=(), **options) as session:
            session.barrier("start", 1)
            model(torch.ones(2)).sum().backward()
            optimizer.step()
            session.step()
            yield from list_fields("session", session.state_dict())
            session.close(within=10)
        for path in sorted(path for path in Path(folder).rglob("*") if path.is_file()):
            key = re.sub(r"[0-9a-f]{16}", "TAG", path.relative_to(folder).as_posix())
            if key.startswith(("checkpoints/", "handovers/", "ranks/", "orders/", "barriers/")):
                yield f"key {key}"
                yield from _list_content(key, path.read_bytes())


def _list_checkpoint_before_format_13():
    """The record comes from a stored run, because no code writes it any more. The state's fields are today's."""
    for line in list_run(has_checkpoint=True):
        if "/record." not in line:
            yield line.replace("TAG/000000", "TAG/0000")
    with tempfile.TemporaryDirectory() as folder:
        path = next(unpack("985eea5", "checkpoint", Path(folder)).glob("checkpoints/a/*/record"))
        yield from list_fields("checkpoints/a/0000000000-TAG/record", json.loads(path.read_bytes()))


def _list_content(key, body):
    if key == keys.MANIFEST:
        yield from (f"{key}.{name}" for name in json.loads(body))
        yield f"{key} has format {json.loads(body)['format']}"
    elif body.startswith(b"{"):
        yield from list_fields(key, json.loads(body))
    else:
        for name, part in decode_state(body).plain.items():
            yield from (f"{key}.{name}.{inner}" for inner in (part if isinstance(part, dict) else [""]))


def list_protection():
    with tempfile.TemporaryDirectory() as folder:
        gm.Session(torch.nn.Linear(2, 1), mailbox=folder, secret="a secret of a run", callbacks=()).join().close()
        yield from list_fields("protection.json", json.loads((Path(folder) / "protection.json").read_bytes()))


def write_format_1():
    yield from (*list_records(), *list_keys(), *list_payloads(), *list_protection())
    yield from (
        *list_run(),
        *_list_checkpoint_before_format_13(),
        *_list_content(keys.MANIFEST, _encode_before_format_4(MANIFEST, 1)),
    )


def write_format_2():
    model = torch.nn.Linear(2, 1)
    model.bias.requires_grad_(False)
    with tempfile.TemporaryDirectory() as folder:
        gm.Session(model, mailbox=folder, algorithm=gm.FactoredGossip(fragments=1), callbacks=()).join().close()
        manifest = records.parse_manifest((Path(folder) / keys.MANIFEST).read_bytes())
        yield from _list_content(keys.MANIFEST, _encode_before_format_4(manifest, 2))
        (path,) = (Path(folder) / "descriptions").iterdir()
        yield "key descriptions/RUN.json"
        yield from list_fields("description", json.loads(path.read_bytes()))


def _list_old_assignments(commit):
    """No code writes these any more, so they come from a stored job. It has no earlier steps."""
    with tempfile.TemporaryDirectory() as folder:
        path = unpack(commit, "job-plain", Path(folder)) / "run" / job_records.assignment_key(1)
        fields = json.loads(path.read_bytes())
    yield from list_fields("assignment", fields | {"earlier": fields["free"]})
    yield f"assignment has format {fields['format']}"


def write_format_3():
    steps = StepSet.between(0, 4)
    yield from _list_old_assignments("a8ce6dc")
    examples = {"commit": replace(ROUND, job_steps=steps), "snapshot": replace(SNAPSHOT, job_steps=steps)}
    for name, record in examples.items():
        yield from list_fields(name, json.loads(record.encode()))
        yield f"{name} has format {json.loads(record.encode())['format']}"
    with tempfile.TemporaryDirectory() as folder:
        mailbox = unpack("a8ce6dc", "job-plain", Path(folder)) / "run"
        yield from _list_content(keys.MANIFEST, _encode_before_format_4(MANIFEST, 3))
        for path in (mailbox / keys.JOB).rglob("*/*"):
            yield "key " + re.sub(r"[0-9a-f]{64}|\d{10}", "N", path.relative_to(mailbox).as_posix())


def write_format_4():
    yield from (f"section {name}" for name in LATER_SECTIONS)
    yield from (f"key {keys.base_key(SHA, wanted=wanted)}" for wanted in (False, True))
    yield f"checksum {checksum(np.arange(300_000, dtype=np.float32))}"
    yield from (f"format of a round {codec}" for codec in default_codec.FORMATS)
    with tempfile.TemporaryDirectory() as folder:
        gm.Session(torch.nn.Linear(1024, 1024), mailbox=folder, callbacks=()).join().close()
        body = replace(records.parse_manifest((Path(folder) / keys.MANIFEST).read_bytes()), format=4).encode()
        yield from (*_list_content(keys.MANIFEST, body), *list_fields("base", json.loads(body)["base"]))


def write_format_5():
    steps = StepSet.between(0, 4)
    yield from _list_old_assignments("8ec43ce")
    commit = replace(ROUND, job_steps=steps, measures=records.JobMeasures(1.0, 1.0))
    yield "commit.measures.trend"  # until format 12
    yield from list_fields("commit", json.loads(commit.encode()))
    yield f"commit has format {json.loads(commit.encode())['format']}"
    yield from _list_content(keys.MANIFEST, replace(MANIFEST, format=5).encode())


def write_format_6():
    from tests.stored import data, decisions, kept_models, takeover, update_checks, verdict  # they import this module

    for feature in (data, decisions, kept_models, takeover, update_checks, verdict):
        yield from (line for line in feature.list_stored() if line not in LINK_FIELDS)
    yield f"key {Once('upload').key}"
    yield from _list_content(keys.MANIFEST, replace(MANIFEST, format=6).encode())


def write_format_7():
    yield f"result.calls.hook may be {RATES}"
    ending = Ending("node", 4, "", "", 0, 0)
    yield from (f"key {ending.key}", *(f"ending.{name}" for name in ending.__slots__))
    with tempfile.TemporaryDirectory() as folder:
        mailbox = unpack("387cbfd", "job-plain", Path(folder)) / "run"
        job_program.train("plain", mailbox, "new", lambda *batch: None, callbacks=())
        yield from list_fields("manifest.json.origin", {"digest": SHA, "format": 4})  # until format 12
        log = [json.loads(path.read_bytes()) for path in sorted((mailbox / keys.JOB / "assignments").iterdir())]
        yield from list_fields("fence", next(fields for fields in log if "fence" in fields))
        yield "assignment has format 7"
        manifest = records.parse_manifest((mailbox / keys.MANIFEST).read_bytes())
        yield from _list_content(keys.MANIFEST, replace(manifest, format=7, conventions=records.Conventions()).encode())


def write_format_8():
    yield from ("fence.fence_8", "assignment has format 8")
    paths = training_records.training_key(1), training_records.best_key(1, 2, 3), training_records.REPLACED
    yield from (f"key {key}" for key in paths)
    stored = _read_stored_training("ea9779ec")
    del stored["instead_of"], stored["identity"]["evidence"]  # new in format 11
    yield from list_fields("training", stored)
    yield from _list_content(keys.MANIFEST, replace(records.parse_manifest(_write_job_manifest()), format=8).encode())


def write_format_9():
    yield from ("fence.fence_9", "assignment has format 9", f"result.calls.hook may be {SWAPPED}")
    yield f"key {LOGS}0"
    yield from list_fields("log", json.loads(LoggedNumbers().add({"reward": 1.0}, 1, 1, 1).encode()))
    weights = ScriptWeights(None, "name")
    yield from (f"key {weights.key}", f"key {weights.part_key('0', 0)}")
    yield from (f"weights.{name}" for name in WeightsRecord.__slots__)
    yield from _list_content(keys.MANIFEST, replace(records.parse_manifest(_write_job_manifest()), format=9).encode())


def write_format_10():
    yield from ("fence.fence_10", "assignment has format 10")
    # Only formats 10 to 12 have these.
    yield from (
        line.replace(SINCE_FORMAT_13, ".momentum") for line in write_format_6() if line.endswith(SINCE_FORMAT_13)
    )
    yield from ("commit.measures.overlap", "commit.measures.redundant")
    yield from _list_content(keys.MANIFEST, replace(records.parse_manifest(_write_job_manifest()), format=10).encode())


def write_format_11():
    from tests.stored import update_checks  # it imports this module

    yield from update_checks.list_stored_failures()
    yield from ("fence.fence_11", "assignment has format 11", f"key {model_files_key('RUN')}")
    yield f"key {state_key('topic', 1)}"
    yield from list_fields("training.identity.evidence", _read_stored_training("ea9779ec")["identity"]["evidence"])
    yield from ("training.instead_of", "verdict.untimed_steps")
    yield from (f"key {copy_record_key(3)}", f"key {keys.WantedCopyKey(1).path}")
    yield from list_fields("full", json.loads(encode_copy_record(RUN, ROUND.sections[0])))
    files = ModelFiles({name: {} for name in FILE_NAMES})
    yield from list_fields("model", json.loads(zlib.decompress(files.encode())))
    yield from (f"snapshot.{name}" for name in (*json.loads(SNAPSHOT.encode()), "unmoved"))  # the last until format 12
    yield f"held out {describe_held_out([{'text': 'some words', 'score': 0.5}], is_exact=False)}"
    yield from _list_content(keys.MANIFEST, replace(records.parse_manifest(_write_job_manifest()), format=11).encode())


def write_format_12():
    yield from ("fence.fence_12", "assignment has format 12")
    yield from list_fields("algorithm.preset", gm.DiLoCo.streaming().shared_settings()["preset"])
    yield from list_fields("Mean", gm.Mean().settings())
    description = Description(lora_scales={"LAYER": 2.0}, output=ModelOutput((0,), ((0.5,),), 0.01))
    yield from list_fields("description", json.loads(description.encode()))
    manifest = replace(records.parse_manifest(_write_job_manifest()), format=12, is_mlx_adapter=True)
    yield from _list_content(keys.MANIFEST, manifest.encode())
    yield from (f"trainer.{name}" for name in TrainerProfile.__slots__)
    yield f"trainer.tokens {probe_tokens([list(range(10))])}"
    evidence = _read_stored_training("ca2b53d0")["identity"]["evidence"] | {"data": None}
    evidence["command"]["paths"] = {"OPTION": dict.fromkeys(("files", "written", "is_file", "is_output"))}
    yield from list_fields("training.identity.evidence", evidence)
    yield from ("training.is_guest", *LINK_FIELDS)
    yield f"key {report_key(0)}"
    report = Report("a", "0", 1, 1, logs=(NodeLog(1, "", {}),), counts=(Count(0, 1, {}),))
    yield from list_fields("report", json.loads(report.encode()))


def write_format_13():
    yield from ("fence.fence_13", f"assignment has format {NEWEST_FORMAT}")
    yield from _list_content(keys.MANIFEST, _write_job_manifest())
    yield from list_fields("manifest.json.conventions", json.loads(canonical_json(records.Conventions())))
    yield f"key {training_records.STOPPED}"
    yield from (line for line in list_run(has_checkpoint=True) if "checkpoints/" in line)
    yield from (line for line in (*write_format_5(), *write_format_6()) if line.endswith(SINCE_FORMAT_13))
    command = training_records.Command(paths={"OPTION": training_records.Content()})
    identity = training_records.Identity(evidence=training_records.Evidence(command, data=training_records.Data()))
    record = training_records.TrainingRecord(
        "0", None, identity, training_records.Beginning(), training_records.Start(0)
    )
    yield from list_fields("training", json.loads(canonical_json(record)))


def _read_stored_training(commit):
    """Return a record that a released commit has written, without the entries that its script has named."""
    with tempfile.TemporaryDirectory() as folder:
        body = (unpack(commit, "hosted", Path(folder)) / training_records.training_key(0)).read_bytes()
    assert isinstance(training_records.parse_training(body), training_records.TrainingRecord)
    named = {"settings", "details", "circumstances", "options", "inputs", "code", "tensors", "fields"}
    named |= {"machine_options", "paths"}

    def clear(fields):
        return {
            name: {} if name in named else [] if isinstance(value, list) else value for name, value in fields.items()
        }

    return json.loads(body, object_hook=clear)


def _write_job_manifest():
    with tempfile.TemporaryDirectory() as folder:
        gm.Session(torch.nn.Linear(2, 1), mailbox=folder, split_work=True, callbacks=()).join().close()
        return (Path(folder) / keys.MANIFEST).read_bytes()


WRITERS = {
    1: write_format_1,
    2: write_format_2,
    3: write_format_3,
    4: write_format_4,
    5: write_format_5,
    6: write_format_6,
    7: write_format_7,
    8: write_format_8,
    9: write_format_9,
    10: write_format_10,
    11: write_format_11,
    12: write_format_12,
    13: write_format_13,
}
LINK_FIELDS = "assignment.holders[].slow_speed", "assignment.holders[].transfer_seconds"
SINCE_FORMAT_13 = ".is_game"


def list_stored_fields(number):
    return sorted({line for line in WRITERS[number]() if number >= 13 or not line.endswith(SINCE_FORMAT_13)})


def list_path(number):
    return FOLDER / f"format-{number}.txt"


if __name__ == "__main__":
    for number in WRITERS:
        text = "".join(f"{line}\n" for line in list_stored_fields(number))
        if not list_path(number).exists():
            list_path(number).write_text(text, encoding="utf-8")
        elif list_path(number).read_text(encoding="utf-8") != text:
            sys.exit(f"Format {number} has changed. Store the change under a new number: protocol/format_versions.py.")
