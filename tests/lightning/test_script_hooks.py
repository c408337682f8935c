"""Which of a module's attributes count as state that a validation leaves behind."""

from lightning.pytorch import LightningModule
from lightning.pytorch.strategies.strategy import _ForwardRedirection

from gradientmail_lightning.script_hooks import watching_state


class Scorer(LightningModule):
    def validation_step(self, batch):
        self.latest = batch


def test_only_the_scripts_state_counts_in_a_step_through_a_wrapper_such_as_ddp():
    module = Scorer()
    changed = set()
    with watching_state(module, changed):
        _ForwardRedirection()(module, module, "validation_step", 1)
    assert changed == {"Scorer.latest"}
