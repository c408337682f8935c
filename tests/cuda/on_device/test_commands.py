"""``selftest`` and ``compare`` on a machine with CUDA."""

import json
import sys

import pytest

from gradientmail_core.cli import selftest_checks
from gradientmail_core.cli.main import run_command
from tests.cuda.emulation.build import ROOT
from tests.device import GPUS, IS_EMULATED
from tests.generated.script import Script


@pytest.mark.parametrize("check", ["device", "copies", "fingerprint", "overflow"])
def test_quick_check_passes(check):
    assert selftest_checks.CHECKS[check]("cuda")


@pytest.mark.soak
def test_selftest_passes(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join(GPUS))
    assert run_command(["selftest", "--device", "cuda", f"--json={tmp_path}/report.json"]) == 0
    checks = json.loads((tmp_path / "report.json").read_text())["checks"]
    skipped = {check["check"] for check in checks if check["grade"] != "ok"}
    if len(GPUS) == 1:
        skipped.discard("ranks")
    assert skipped == ({"compile"} if IS_EMULATED else set())


@pytest.mark.soak
def test_compare_agrees_on_an_accelerate_loop(tmp_path, monkeypatch):
    script = Script("accelerate", optimizer="AdamW", schedule="linear", evaluate=7, save=10, features=("average",))
    program = f"from tests.generated.script import Script; {script!r}.run()"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=":")
    assert run_command(["compare", "--", sys.executable, "-c", program]) == 0
