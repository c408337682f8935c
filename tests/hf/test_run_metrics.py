import pytest
from transformers import TrainerCallback

from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_hf import GradientMailCallback
from tests.hf.nodes import make_trainer


class Logger(TrainerCallback):
    def __init__(self):
        self.logs = []

    def on_log(self, args, state, control, logs=None, **kwargs):
        self.logs.append(dict(logs))


@pytest.mark.parametrize("disable_tqdm", [True, False])
def test_console_shows_no_metrics_and_loggers_get_all(disable_tqdm, tmp_path, capsys):
    before, after = Logger(), Logger()
    callbacks = [GradientMailCallback(MemoryMailbox(), split_work=True), before]
    trainer = make_trainer(tmp_path, callbacks, logging_strategy="steps", logging_steps=4, disable_tqdm=disable_tqdm)
    trainer.add_callback(after)
    result = trainer.train()
    trainer.log_metrics("train", result.metrics)

    printed = capsys.readouterr().out
    assert "gradientmail/" not in printed
    assert printed.count("'loss'") == 2
    for logs in (before.logs, after.logs, trainer.state.log_history):
        assert ["gradientmail/bytes_up" in one for one in logs] == 3 * [True]
    assert result.metrics["gradientmail/bytes_up"] > 0
