"""Runs all examples."""

import json
import os
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from tests.core.launcher.commands import finish, fork
from tests.forked_python import ForkedPython

pytestmark = pytest.mark.timeout(300)

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples"
TUTORIALS = ("plain_loop", "lightning_text", "hf_text", "hf_sft_lora", "mlx_text")
SEVERAL_PROCESSES = ("accelerate_loop.py", "fabric_loop.py", "torchrun_loop.py")
UNCHANGED = "accelerate_diffusion.py"
OTHERS = sorted(
    {path.name for path in EXAMPLES.glob("*.py")}
    - {UNCHANGED, *SEVERAL_PROCESSES, *(f"{name}.py" for name in TUTORIALS)}
)
SLOW = {"hf_grpo.py", "hf_sft_lora", "hf_text", "lightning_gan.py", "lightning_lora.py", "mlx_text"}
SLOW |= {"plain_loop", "accelerate_loop.py", "fabric_loop.py"}  # torchrun_loop.py stands for these loops
ENVIRONMENT = {
    **os.environ,
    "ACCELERATE_USE_CPU": "true",  # as `accelerate launch --cpu` sets it
    "CUDA_VISIBLE_DEVICES": "",
    "LT_ACCELERATOR": "cpu",  # as `fabric run --accelerator cpu --devices 2 --strategy ddp` sets them
    "LT_DEVICES": "2",
    "LT_STRATEGY": "ddp",
    "MLX_DISABLE_COMPILE": "1",  # compiling for a CPU takes longer than the training
    "OMP_NUM_THREADS": "1",
    "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")]),
}


def name_mailbox(example: Path, mailbox: Path) -> tuple[list[str], dict[str, str]]:
    """The arguments and variables that give an example its mailbox. Those of earlier releases take an argument."""
    if re.search(r"sys\.argv\[1\]|\*sys\.argv\[1:\]", example.read_text(encoding="utf-8")):
        return [mailbox.as_uri()], {}
    return [], {"GRADIENTMAIL_MAILBOX": mailbox.as_uri(), "GRADIENTMAIL_SPLIT_WORK": "1"}


def run(command: list[str], folder: Path, nodes: int = 1, ranks: int | None = None) -> str:
    """Run an example with a mailbox in ``folder`` as ``nodes`` nodes, and return the output of the last one."""
    arguments, variables = name_mailbox(Path(command[-1]), folder / "run")
    options: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "ranks": ranks}
    processes = [ForkedPython([*command, *arguments], env=ENVIRONMENT | variables, **options) for _ in range(nodes)]
    printed = ""
    for process in processes:
        printed, errors = process.communicate(timeout=280)
        assert process.returncode == 0, errors
    return printed


def read_commits(folder: Path) -> list[dict[str, Any]]:
    return [json.loads(path.read_text()) for path in (folder / "run" / "commits").rglob("*-0")]


def mark_slow(names: Iterable[str]) -> list[Any]:
    """Leave some examples to ``make soak``."""
    return [pytest.param(name, marks=[pytest.mark.soak] if name in SLOW else []) for name in names]


@pytest.mark.parametrize("name", mark_slow(TUTORIALS))
def test_tutorial_merges_two_terminals(name: str, tmp_path: Path) -> None:
    run([str(EXAMPLES / f"{name}.py")], tmp_path, nodes=2)
    assert any(len(commit["participants"]) == 2 for commit in read_commits(tmp_path))


@pytest.mark.parametrize("name", mark_slow(OTHERS))
def test_example_trains_and_commits(name: str, tmp_path: Path) -> None:
    run([str(EXAMPLES / name)], tmp_path)
    assert read_commits(tmp_path)


@pytest.mark.parametrize("name", mark_slow(SEVERAL_PROCESSES))
def test_processes_of_a_loop_are_one_node(name: str, tmp_path: Path) -> None:
    command = [str(Path(__file__).with_name("compare_replicas.py")), str(EXAMPLES / name)]
    printed = run(command, tmp_path, ranks=2)
    assert "compared 2 replicas" in printed
    heartbeats = tmp_path / "run" / "live" / "heartbeats"
    assert len(list(heartbeats.iterdir())) == 1, "the processes joined as several nodes"


@pytest.mark.soak
@pytest.mark.parametrize("flags", [[], ["--prodigy"]])
def test_unchanged_loop_learns_its_circle_on_two_machines(tmp_path: Path, flags) -> None:
    program = f"import runpy, sys; sys.argv += {flags}; runpy.run_path({str(EXAMPLES / UNCHANGED)!r})"
    for printed in finish(*[fork(tmp_path, program, nodes=2) for _ in range(2)]):
        assert float(printed.partition("step 800: radius")[2].split()[0]) == pytest.approx(2, abs=0.15)


def test_loop_with_a_counter_ends_and_saves_where_one_machine_would(tmp_path: Path) -> None:
    printed = run([str(EXAMPLES / "own_counter.py")], tmp_path)
    assert [line.split()[-1] for line in printed.splitlines() if "step " in line] == ["100", "200", "250"]
