"""Trains one model through one interface, and notes when each step began.

    python train.py INTERFACE MODEL STEPS [ARGUMENT=VALUE ...]

The further words are the arguments of our plugin, such as ``mailbox=run``. Without any, this is a stock script.
"""

import json
import os
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

WIDTHS_AND_DEPTHS: Final = {"small": (16, 1), "large": (224, 500), "medium": (512, 8), "sleeping": (16, 1)}
"""The large model has 25M parameters in 1,000 tensors."""
BATCHES: Final = {"medium": 1024, "t5": 4}
USUAL_BATCH: Final = 8
SLEEP_SECONDS: Final = 0.3
"""A step of the sleeping model takes this long on a machine of speed 1."""
T5_TOKENS: Final = 48

Arguments = Mapping[str, Any]
marks: list[float] = []


def make_model(name: str) -> Any:
    """Return a PyTorch module whose ``forward(inputs)`` returns a dictionary with the loss."""
    import torch

    class Layers(torch.nn.Module):
        def __init__(self, width: int, depth: int) -> None:
            super().__init__()
            self.layers = torch.nn.ModuleList(torch.nn.Linear(width, width) for _ in range(depth))

        def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
            marks.append(time.time())
            if name == "sleeping":
                time.sleep(SLEEP_SECONDS / float((Path.home() / "speed").read_text()))
            hidden = inputs
            for layer in self.layers:
                hidden = hidden + 0.01 * layer(hidden)
            return {"loss": (hidden - inputs.flip(-1)).square().mean()}

    class Translator(torch.nn.Module):
        def __init__(self) -> None:
            from transformers import AutoModelForSeq2SeqLM

            super().__init__()
            self.t5 = AutoModelForSeq2SeqLM.from_pretrained(Path("t5.txt").read_text())

        def forward(self, inputs: torch.Tensor) -> dict[str, torch.Tensor]:
            marks.append(time.time())
            return {"loss": self.t5(input_ids=inputs, labels=inputs.flip(-1)).loss}

    torch.manual_seed(0)
    return Translator() if name == "t5" else Layers(*WIDTHS_AND_DEPTHS[name])


def make_data(name: str, steps: int) -> list[dict[str, Any]]:
    import torch

    count = min(steps, 500) * BATCHES.get(name, USUAL_BATCH)
    if name == "t5":
        return [{"inputs": row} for row in torch.randint(100, 2000, (count, T5_TOKENS))]
    return [{"inputs": row} for row in torch.randn(count, WIDTHS_AND_DEPTHS[name][0])]


def make_loader(name: str, steps: int) -> Any:
    from torch.utils.data import DataLoader

    return DataLoader(make_data(name, steps), BATCHES.get(name, USUAL_BATCH), shuffle=True)  # type: ignore[arg-type]


def make_optimizer(model: Any) -> Any:
    import torch

    return torch.optim.AdamW(model.parameters(), 1e-4, fused=True)


def train_with_trainer(name: str, steps: int, ours: Arguments) -> None:
    from transformers import Trainer, TrainingArguments

    callbacks: list[Any] = []
    if ours:
        from gradientmail_hf import GradientMailCallback, Hosts

        hosts = {"on": Hosts(ours["on"], python=sys.prefix)} if "on" in ours else {}
        callbacks.append(GradientMailCallback(**{**ours, **hosts}))
    model = make_model(name)
    args = TrainingArguments(
        "out",
        use_cpu=True,
        max_steps=steps,
        per_device_train_batch_size=BATCHES.get(name, USUAL_BATCH),
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    Trainer(model, args, train_dataset=make_data(name, steps), callbacks=callbacks).train()


def train_with_lightning(name: str, steps: int, ours: Arguments) -> None:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = make_model(name)

        def training_step(self, batch: Any) -> Any:
            return self.model(**batch)["loss"]

        def configure_optimizers(self) -> Any:
            return make_optimizer(self)

    strategy: Any = "auto"
    if ours:
        from gradientmail_lightning import GradientMailStrategy

        strategy = GradientMailStrategy(**ours)
    trainer = lightning.Trainer(
        max_steps=steps, strategy=strategy, logger=False, enable_checkpointing=False, enable_progress_bar=False
    )
    trainer.fit(Module(), make_loader(name, steps))


def train_with_mlx(name: str, steps: int, ours: Arguments) -> None:
    import mlx.core as mx
    from mlx import nn, optimizers
    from mlx_lm.tuner import trainer

    width, depth = WIDTHS_AND_DEPTHS[name]
    model: Any = nn.Sequential(*(nn.Linear(width, width) for _ in range(depth)))

    def compute_loss(model: Any, batch: Any, lengths: Any) -> tuple[Any, Any]:
        hidden = inputs = mx.sin(batch[:, 1:2] * mx.arange(width))
        for layer in model.layers:
            hidden = hidden + 0.01 * layer(hidden)
        return mx.square(hidden - inputs[:, ::-1]).mean(), mx.array(len(batch))

    def iterate_batches(**options: Any) -> Any:
        for batch in trainer.iterate_batches(**options):
            marks.append(time.time())  # the loss is compiled, so it can't note anything
            yield batch

    train: Any = trainer.train
    if ours:
        from gradientmail_mlx import train
    data = [([1, number, 2], 0) for number in range(500 * USUAL_BATCH)]
    args = trainer.TrainingArgs(batch_size=USUAL_BATCH, iters=steps, steps_per_report=500, steps_per_save=steps + 1)
    train(model, optimizers.AdamW(1e-4), data, None, args, compute_loss, iterate_batches, **ours)


def train_in_loop(name: str, steps: int, ours: Arguments) -> None:
    """Train in a loop of our own. Under torchrun, the processes use DDP."""
    import torch

    model = make_model(name)
    if "RANK" in os.environ:
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = make_optimizer(model)
    loader = make_loader(name, steps)
    epochs = steps // len(loader)
    if ours:
        from gradientmail_core import FactoredGossip, Session

        if "gossip" in ours:
            Session(model, mailbox=ours["mailbox"], algorithm=FactoredGossip()).attach(optimizer)
        else:
            loader = Session(model, split_work=True, **ours).attach(optimizer).split(loader, epochs=epochs)
    for _ in range(epochs):
        for batch in loader:
            model(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()


def train_with_accelerate(name: str, steps: int, ours: Arguments) -> None:
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    model = make_model(name)
    model, optimizer, loader = accelerator.prepare(model, make_optimizer(model), make_loader(name, steps))
    epochs = range(steps // len(loader))

    def train(batch: Any) -> None:
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()

    if not ours:
        for _ in epochs:
            for batch in loader:
                with accelerator.accumulate(model):
                    train(batch)
        return
    from gradientmail_hf.accelerate import SharedLoop

    os.environ["GRADIENTMAIL_MAILBOX"] = ours["mailbox"]
    for _ in (loop := SharedLoop(accelerator, loader, epochs, step=0, steps=steps)):
        for _, _, batch in loop.enumerate(loader):
            for _ in loop.accumulate(model):
                train(batch)


INTERFACES: Final[Mapping[str, Callable[[str, int, Arguments], None]]] = {
    "trainer": train_with_trainer,
    "lightning": train_with_lightning,
    "mlx": train_with_mlx,
    "loop": train_in_loop,
    "accelerate": train_with_accelerate,
}

if __name__ == "__main__":
    interface, model_name, step_count, *words = sys.argv[1:]
    pairs = (word.split("=", 1) for word in words)
    INTERFACES[interface](
        model_name, int(step_count), {name: int(value) if value.isdigit() else value for name, value in pairs}
    )
    if os.environ.get("RANK", "0") == "0" and "TIMELINE" in os.environ:
        Path(os.environ["TIMELINE"]).write_text(json.dumps(marks))
