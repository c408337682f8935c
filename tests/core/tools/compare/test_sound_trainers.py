"""Scripts that are shared right agree, also with a machine for the last steps and one after the end."""

import pytest

from tests.core.tools.compare.test_scripts import find_faults
from tests.generated.script import Script

SCRIPTS = {
    "hf": Script("hf", optimizer="AdamW", schedule="cosine", evaluate=10, features=("best", "own_best")),
    "lightning": Script("lightning", schedule="by_epoch", accumulate=2, evaluate=10, save=10, features=("best",)),
    "lightning with an average": Script("lightning", evaluate=10, save=10, features=("average",)),
    "accelerate": Script("accelerate", schedule="linear", save=10, features=("average",), trainings=2),
    "mlx": Script("mlx", schedule="cosine", evaluate=10, save=10),
    "loop": Script("loop", optimizer="AdamW", schedule="plateau", evaluate=10, save=10, features=("best", "resume")),
    "loop by steps": Script("loop", shape="while", schedule="cosine", evaluate=5, save=6, features=("best", "limit")),
    "loop with mlx": Script("loop", tool="mlx", shape="draws", schedule="by_hand", save=10),
}


@pytest.mark.soak
@pytest.mark.parametrize("name", SCRIPTS)
def test_sound_script_agrees_with_all_machines(name, tmp_path):
    assert find_faults(SCRIPTS[name].program, tmp_path) == []
