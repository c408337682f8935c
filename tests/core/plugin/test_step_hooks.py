import copy
from unittest.mock import Mock

import pytest
import torch

from gradientmail_core.plugin.step_hooks import StepHooks


class Script:
    def __init__(self):
        self.outputs = []

    def collect(self, step):
        self.outputs.append(step)

    def consume(self):
        return copy.deepcopy(self).outputs.pop()

    def give_up(self):
        raise RuntimeError("on purpose")


def test_counter_that_stands_still_repeats_no_hook():
    script, hooks = Script(), StepHooks(pytest.fail, pytest.fail)
    for step in (1, 2, 2, 1, 3):
        hooks.show_once([script], "collect", step)
        script.collect(step)
        hooks.release()
    assert vars(script) == {"outputs": [1, 2, 3]}


def test_hook_without_its_outputs_is_named_and_its_own_error_is_raised():
    script, hooks = Script(), StepHooks((told := []).append, pytest.fail)
    hooks.tolerate([script], "consume")
    hooks.tolerate([script], "give_up")
    script.consume()
    with pytest.raises(RuntimeError, match="on purpose"):
        script.give_up()
    hooks.release()
    assert [text.split()[0] for text in told] == ["Script.consume"]


@pytest.mark.parametrize(
    "library_call",
    [
        lambda: torch.empty(2**60, dtype=torch.uint8),
        Mock(side_effect=torch.OutOfMemoryError()),
        Mock(side_effect=torch.AcceleratorError()),
        Mock(side_effect=torch.distributed.DistBackendError()),
        Mock(side_effect=RuntimeError("MPS backend out of memory (MPS allocated: 17.54 GB)")),
        Mock(side_effect=RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`")),
    ],
)
def test_failure_of_the_device_is_raised(library_call):
    script = Script()
    script.generate = lambda: library_call()
    hooks = StepHooks(pytest.fail, pytest.fail)
    hooks.tolerate([script], "generate")
    with pytest.raises(RuntimeError):
        script.generate()
