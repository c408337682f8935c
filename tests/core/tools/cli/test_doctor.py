import json
from pathlib import Path

import pytest

from gradientmail_core.errors import RunMismatch
from gradientmail_core.mailbox.doctor_checks import CHECKS, Finding
from gradientmail_core.tools.cli.doctor import EXIT_CODES, format_finding
from gradientmail_core.tools.cli.main import run_command
from tests.core.mailbox.proxy import Weather, proxied
from tests.core.mailbox.servers import ACCESS_KEY, SECRET_KEY, S3Server, client


def test_directory_is_suitable(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    place, report = tmp_path / "mailbox", tmp_path / "out" / "doctor.json"
    place.mkdir()
    assert run_command(["doctor", str(place), "--mebibytes", "1", "--json", str(report)]) == 0
    assert list(place.iterdir()) == []
    output = capsys.readouterr().out
    assert "Result: suitable." in output and all(f"ok       {check.name}" in output for check in CHECKS)
    result = json.loads(report.read_text())
    assert (result["verdict"], result["create_guarantee"], result["url"]) == ("suitable", "atomic", place.as_uri())
    assert [finding["check"] for finding in result["findings"]] == [check.name for check in CHECKS]


@pytest.mark.sweep(first=1)
def test_gateway_that_drops_the_condition(
    moto_server: S3Server, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)
    prefix = "dropped"
    with proxied(moto_server.endpoint_url) as proxy:
        proxy.weather = Weather(unconditional=True)
        url = f"s3://{moto_server.bucket}/{prefix}?endpoint_url={proxy.url}"
        assert run_command(["doctor", url, "--mebibytes", "1", "--races", "1"]) == EXIT_CODES["limited"]
        proxy.weather = Weather()
        assert run_command(["doctor", url, "--mebibytes", "1", "--races", "1"]) == 0
    output = capsys.readouterr().out
    assert "A create overwrote an existing object." in output and "only with syncer=NAME" in output
    assert ACCESS_KEY not in output and SECRET_KEY not in output
    left = client(moto_server.endpoint_url).list_objects_v2(Bucket=moto_server.bucket, Prefix=f"{prefix}/")
    assert "Contents" not in left


def test_missing_bucket(
    moto_server: S3Server, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)
    assert run_command(["doctor", f"s3://nosuchbucket/run?endpoint_url={moto_server.endpoint_url}"]) == 1
    output = capsys.readouterr().out
    assert (
        "the bucket doesn't exist (404 NoSuchBucket)" in " ".join(output.split())
        and "Create the bucket" in output
        and "unsuitable" in output
    )


def test_missing_directory_is_created_as_by_a_training(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["doctor", str(tmp_path / "new" / "run"), "--mebibytes", "1", "--races", "1"]) == 0
    assert "Result: suitable." in capsys.readouterr().out


def test_wrong_secret_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    arguments = ["doctor", str(tmp_path), "--races", "1", "--mebibytes", "1"]
    (tmp_path / "manifest.json").write_text("{}")
    assert run_command(arguments) == 0
    monkeypatch.setenv("GRADIENTMAIL_SECRET", "correct horse battery")
    with pytest.raises(RunMismatch, match="was created without a secret"):
        run_command(arguments)


def test_long_findings_are_wrapped() -> None:
    text = format_finding(Finding("rules", "warning", "word " * 40, "Do this."))
    lines = text.plain.splitlines()
    assert lines[0].startswith("  warning  rules") and lines[-1].strip() == "Do this." and len(lines) > 2
    assert max(map(len, lines)) <= 100
