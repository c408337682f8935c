import json

import pytest

from gradientmail_core.migrate.older_manifests import read_older_manifest
from gradientmail_core.protocol.records import Conventions, digest
from gradientmail_core.protocol.strict_json import Rejected, canonical_json
from tests.released.stored_runs import unpack


def read_job_manifest(commit, folder):
    return (unpack(commit, "job-plain", folder) / "run" / "manifest.json").read_bytes()


@pytest.mark.parametrize(
    ("commit", "differences"),
    [
        ("a8ce6dc", "has_result_checksums has_pulse allows_compaction has_older_seeds has_payload_checksums"),
        ("8ec43ce", "has_pulse allows_compaction has_older_seeds has_payload_checksums"),
        ("be0e48f", "allows_compaction has_older_seeds has_payload_checksums"),
        ("c0d830a7", "allows_compaction has_older_seeds has_payload_checksums"),
        ("ea9779ec", "has_payload_checksums"),
        ("ca2b53d0", ""),
    ],
)
def test_job_keeps_the_conventions_of_its_format(commit, differences, tmp_path):
    body = read_job_manifest(commit, tmp_path)
    manifest = read_older_manifest(body, "url")
    flipped = {name: not getattr(Conventions(), name) for name in differences.split()}
    assert manifest.splits_work and manifest.conventions == Conventions(digest(body), **flipped)


def test_job_that_an_earlier_release_has_upgraded_keeps_the_conventions_of_its_origin(tmp_path):
    fields = json.loads(read_job_manifest("ca2b53d0", tmp_path)) | {"origin": {"format": 3, "digest": "1" * 64}}
    assert read_older_manifest(canonical_json(fields), "url").conventions == Conventions(
        "1" * 64, has_result_checksums=False, has_payload_checksums=False, has_older_seeds=True
    )


@pytest.mark.parametrize("body", [b'{"format": 0}', b'{"format": 1, "a": 1e999}', b'{"format": 12}'])
def test_damaged_manifest_is_rejected(body):
    assert isinstance(read_older_manifest(body, "url"), Rejected)
