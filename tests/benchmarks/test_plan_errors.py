from dataclasses import replace

import pytest

from benchmarks.finetune.plan_errors import main
from benchmarks.finetune.rows import Result, Trial, append_row

ALONE = Trial("lora", "alone", 192, 1e-3)
TWO = replace(ALONE, method="split_work", nodes=2, steps_per_bit=10.0, timing="clock")
RESULT = Result(0.67, 0.8, 4_884_480, step_seconds=0.6375, hardware="a processor, bf16")


@pytest.mark.parametrize(("seconds", "code"), [(101.6, 0), (300.0, 1)])
def test_plan_is_compared_with_a_measured_time(seconds, code, tmp_path, capsys):
    path = tmp_path / "rows.jsonl"
    append_row(ALONE, replace(RESULT, loss=0.6), path)
    append_row(replace(ALONE, steps=48), replace(RESULT, loss=0.7), path)
    append_row(TWO, replace(RESULT, seconds=seconds), path)
    assert main(["--rows", str(path)]) == code
    row = capsys.readouterr().out.splitlines()[-1]
    assert row.startswith(f"| lora | 192 | 2 | 10 | {seconds} |") and row.endswith("| no |")


@pytest.mark.soak
def test_plan_is_right_in_every_measured_row():
    assert main([]) == 0
