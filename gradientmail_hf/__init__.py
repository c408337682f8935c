"""Lets the Hugging Face ``Trainer`` train one model on machines that share only ssh, a bucket or a directory.

    from transformers import Trainer
    from gradientmail_hf import GradientMailCallback

    callback = GradientMailCallback(on="gpu-2")
    Trainer(model, args, train_dataset=data, callbacks=[callback]).train()

The callback also works with the trainers of TRL, and with PEFT. For a loop of your own that uses Accelerate, see
``gradientmail_hf.accelerate``.

Read ``callback.py`` first, and then ``trainer_run.py`` and ``split_work.py``. The Trainer's private names are in
``internals.py``.
"""

from gradientmail_core import DiLoCo, Hosts
from gradientmail_hf.callback import GradientMailCallback

__all__ = ["DiLoCo", "GradientMailCallback", "Hosts"]
