"""A script on one emulated card trains on both cards of a host that has two."""

from collections import Counter
from pathlib import Path

import pytest

from tests.core.hosts.user import User
from tests.cuda.emulation.build import ROOT, build_library, find_obstacle

pytestmark = [pytest.mark.soak, pytest.mark.skipif(bool(find_obstacle()), reason=find_obstacle())]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("trainer", ["hf", "trl", "lightning"])
def test_each_card_of_the_host_trains_a_share(lab, trainer):
    emulation = {"REPOSITORY": str(ROOT), "EMULATED_CUDA": str(build_library()), "OMP_NUM_THREADS": "1"}
    lab.add("gpu-2").configure(**emulation, CUDA_VISIBLE_DEVICES="0,1")
    user = User(lab)
    user.write("train.py", Path(__file__).with_name("two_cards_script.py").read_text())

    command = user.start("python", "train.py", trainer, **emulation, CUDA_VISIBLE_DEVICES="0")
    output = command.finish(seconds=800)

    steps = Counter((user.find_copy("gpu-2") / "cards").read_text().split())
    print(steps, output.splitlines()[-1])
    assert "All 900 steps are merged" in output and "failed" not in output, output
    assert min(steps["0"], steps["1"]) > 100, output
