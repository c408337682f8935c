"""A host whose emulated GPU has a third of the memory trains its share, with the gradients of the whole step."""

from pathlib import Path

import pytest
import torch

from tests.core.hosts.user import PYTHON, TRAIN, User
from tests.cuda import small_card_script as script
from tests.cuda.emulation.build import ROOT, build_library, find_obstacle

pytestmark = [pytest.mark.long, pytest.mark.skipif(bool(find_obstacle()), reason=find_obstacle())]

HOST_BYTES = {"hf": 5_000_000, "trl": 34_000_000, "lightning": 5_000_000}
"""Three times as much is just enough for the script's batch."""


def compute_whole_gradients(step, trainer):
    """The clipped gradients that the step's weights and rows give with the script's batches, on the CPU."""
    model = script.make_model()
    for parameter, weights in zip(model.parameters(), step["weights"], strict=True):
        parameter.data.copy_(weights)
    rows = [{"input_ids": script.ROWS[first]} for batch in step["batches"] for first in batch]
    # Lightning averages its batches' means, and the others take one mean over the step's tokens.
    size = script.BATCH if trainer == "lightning" else len(rows)
    losses = [model(**script.pad(rows[start : start + size])).loss for start in range(0, len(rows), size)]
    torch.stack(losses).mean().backward()
    assert torch.nn.utils.clip_grad_norm_(model.parameters(), script.CLIP) > 0
    return torch.cat([parameter.grad.flatten() for parameter in model.parameters()])


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("trainer", "is_late"), [("hf", False), ("trl", False), ("lightning", False), ("hf", True)])
def test_host_with_a_third_of_the_memory_trains_its_share(lab, trainer, is_late):
    host_bytes = HOST_BYTES[trainer]
    emulation = {"REPOSITORY": str(ROOT), "EMULATED_CUDA": str(build_library()), "CUDA_VISIBLE_DEVICES": "0"}
    memory = {"EMULATED_CUDA_BYTES": 3 * host_bytes, "LATE_BYTES": host_bytes} if is_late else {}
    lab.add("gpu-2").configure(**emulation, **{"EMULATED_CUDA_BYTES": host_bytes, **memory}, IS_HOST="1")
    user = User(lab)
    user.write("train.py", Path(script.__file__).read_text())
    user.write("slow", "")
    variables = {**emulation, "EMULATED_CUDA_BYTES": str(3 * host_bytes), "OMP_NUM_THREADS": "1"}
    if trainer == "lightning":  # with on=
        command = user.start("python", "train.py", trainer, **variables)
    else:
        command = user.run("--on", "gpu-2", *PYTHON, *TRAIN, trainer, **variables)
    command.wait_for("gpu-2: has joined")
    user.write("joined", "")
    folders = user.project, user.find_copy("gpu-2")
    command.wait_until(lambda: any(folders[1].glob("steps/*-of-2.pt")) or "has failed" in command.output, seconds=200)
    user.let_go(None)
    output = command.finish()

    assert "gpu-2: ran out of memory with 8 samples at once" in output and " on gpu-2." in output, output
    assert "was killed" not in output and "gpu-2: warning" not in output
    here, there = ([torch.load(path) for path in sorted(folder.glob("steps/*"))] for folder in folders)
    assert {len(batch) for step in here for batch in step["batches"]} == {8}
    assert {len(batch) for step in there for batch in step["batches"]} == ({8, 2} if is_late else {2})
    assert here[-1]["peak"] > 2 * host_bytes
    assert f"All {script.STEPS} steps are merged" in output
    # A step that was overdue, or not yet merged at a restart, is trained again. So the steps are compared as sets.
    steps = {frozenset(first for batch in step["batches"] for first in batch) for step in here + there}
    assert len(steps) == script.STEPS and sorted(first for step in steps for first in step) == list(script.ROWS)

    gaps = []
    for step in there:
        whole = compute_whole_gradients(step, trainer)
        gaps.append(float((torch.cat([part.flatten() for part in step["gradients"]]) - whole).norm() / whole.norm()))
    print(f"{len(here)} + {len(there)} steps, {here[-1]['peak']} and {there[-1]['peak']} bytes, gap {max(gaps):.1e}")
    assert max(gaps) < 1e-5
