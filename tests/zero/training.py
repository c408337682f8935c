"""One rank of a node that trains a small classifier with DeepSpeed on the CPU, or with DDP if the stage is None.

python -m tests.zero.training MAILBOX NODE SETTINGS
"""

import hashlib
import json
import os
import sys
import time
from pathlib import Path

import deepspeed
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from gradientmail_core import DiLoCo, Session
from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.protocol.keys import MANIFEST

STEPS, BATCH, RATE = 24, 16, 0.02
ACCUMULATE = 2


class Classifier(nn.Module):
    """Has an embedding that fragments split, a frozen layer, and sizes that two ranks can't divide."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(301, 15)
        self.frozen = nn.Linear(15, 15).requires_grad_(False)
        self.head = nn.Linear(15, 3)
        self.seen = []

    def forward(self, tokens, labels, index):
        if self.training:
            self.seen += index.tolist()
        logits = self.head(self.frozen(self.embedding(tokens)))
        return {"loss": nn.functional.cross_entropy(logits.float(), labels)}


def make_data(count, seed):
    generator = torch.Generator().manual_seed(seed)
    tokens = torch.randint(10, (count,), generator=generator) * 33
    noise = torch.rand(count, generator=generator) < 0.3
    labels = torch.where(noise, torch.randint(3, (count,), generator=generator), tokens // 33 % 3)
    return [{"tokens": tokens[i], "labels": labels[i], "index": i} for i in range(count)]


def configure(settings):
    config = {
        "train_micro_batch_size_per_gpu": BATCH,
        "gradient_accumulation_steps": ACCUMULATE,
        "gradient_clipping": 0.0,
        "bf16": {"enabled": settings["bf16"]},
        "zero_allow_untested_optimizer": True,
        "zero_optimization": {"stage": settings["stage"], "stage3_param_persistence_threshold": 20},
    }
    config["zero_optimization"] |= dict.fromkeys(("reduce_bucket_size", "stage3_prefetch_bucket_size"), 10000)
    if settings["offload"]:
        offloaded = ("offload_optimizer", "offload_param") if settings["stage"] == 3 else ("offload_optimizer",)
        config["zero_optimization"] |= {name: {"device": "cpu"} for name in offloaded}
        config["zero_force_ds_cpu_optimizer"] = False
    if settings["split"]:
        schedule = {"total_num_steps": STEPS, "warmup_num_steps": 2, "warmup_max_lr": RATE}
        config["scheduler"] = {"type": "WarmupDecayLR", "params": schedule}
    return config


def make_optimizer(model):
    return torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], RATE, weight_decay=0.0)


def train_plain(model, data, settings, options):
    optimizer = make_optimizer(model)
    if settings["stage"] is None:
        dist.init_process_group("gloo")
        engine = nn.parallel.DistributedDataParallel(model)
    else:
        deepspeed.init_distributed("gloo")
        engine, optimizer, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=configure(settings))
    loader = DataLoader(data, BATCH, sampler=DistributedSampler(data))
    session = Session(engine, **options).attach(optimizer)
    if settings["split"]:
        loader = session.split(loader, epochs=1, accumulate=ACCUMULATE)
    for number, batch in enumerate(loader, 1):
        if settings["stage"] is None:
            with torch.autocast("cpu", enabled=settings["bf16"]):
                (engine(**batch)["loss"] / ACCUMULATE).backward()
            if number % ACCUMULATE == 0:
                optimizer.step()
                optimizer.zero_grad()
        else:
            engine.backward(engine(**batch)["loss"])
            engine.step()
        if settings["evaluate"]:  # a test of `number` here would keep a shared job on one machine
            check_global_model(session, model, number)
    steps = session.global_step
    session.close()
    return steps, optimizer.param_groups[0]["lr"]


def check_global_model(session, model, batches):
    if batches != 22:
        return
    own = describe(model)
    with session.global_model():
        merged = describe(model)
    assert merged["masters"] != own["masters"] and merged["loss"] != own["loss"]
    assert describe(model) == own


def train_accelerate(model, data, settings, options):
    from accelerate import Accelerator, DeepSpeedPlugin, InitProcessGroupKwargs

    plugin = DeepSpeedPlugin(hf_ds_config=configure(settings)) if settings["stage"] else None
    accelerator = Accelerator(
        cpu=plugin is None,
        deepspeed_plugin=plugin,
        gradient_accumulation_steps=ACCUMULATE,
        kwargs_handlers=[InitProcessGroupKwargs(backend="gloo")],
    )
    engine, optimizer, loader = accelerator.prepare(model, make_optimizer(model), DataLoader(data, BATCH))
    assert isinstance(engine, deepspeed.DeepSpeedEngine if plugin else nn.parallel.DistributedDataParallel)
    session = Session(engine, **options).attach(optimizer)
    for batch in loader:
        with accelerator.accumulate(engine):
            accelerator.backward(engine(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
    steps = session.global_step
    session.close()
    return steps, optimizer.param_groups[0]["lr"]


def train_hf(model, data, settings, options):
    from accelerate import DistributedType, PartialState
    from transformers import Trainer, TrainingArguments

    from gradientmail_hf import GradientMailCallback

    # With DeepSpeed and without a GPU, Accelerate chooses no backend, and every rank would read all the data.
    PartialState._prepare_backend = lambda *args: ("gloo", DistributedType.MULTI_CPU)
    args = TrainingArguments(
        f"{options['mailbox']}-{options['node']}",
        num_train_epochs=1,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATE,
        learning_rate=RATE,
        lr_scheduler_type="constant",
        warmup_steps=2 * settings["split"],
        max_grad_norm=0.0,
        optim="adamw_torch",
        deepspeed=configure(settings) if settings["stage"] else None,
        use_cpu=not settings["stage"],
        ddp_backend="gloo",
        save_steps=12,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = Trainer(model, args, train_dataset=data, callbacks=[GradientMailCallback(**options)])
    trainer.train()
    assert isinstance(trainer.model_wrapped, deepspeed.DeepSpeedEngine) == bool(settings["stage"])
    return trainer.state.global_step, trainer.optimizer.param_groups[0]["lr"]


def train_lightning(model, data, settings, options):
    import lightning
    from lightning.pytorch.accelerators import CPUAccelerator
    from lightning.pytorch.strategies import deepspeed as stock

    from gradientmail_lightning import GradientMailDDPStrategy, GradientMailDeepSpeedStrategy

    # Lightning's strategy accepts only GPUs, although DeepSpeed itself runs on the CPU.
    stock.CUDAAccelerator, stock._validate_device_index_selection = CPUAccelerator, lambda devices: None
    initialize = deepspeed.initialize
    deepspeed.initialize = lambda args, **options: initialize(**options)  # `args` has the index of the GPU

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return make_optimizer(model)

    config = configure(settings)
    del config["gradient_accumulation_steps"]
    if settings["stage"]:
        strategy = GradientMailDeepSpeedStrategy(**options, config=config, process_group_backend="gloo")
    else:
        strategy = GradientMailDDPStrategy(**options)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=strategy,
        max_epochs=1,
        accumulate_grad_batches=ACCUMULATE,
        default_root_dir=f"{options['mailbox']}-{options['node']}",
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), DataLoader(data, BATCH))
    assert strategy.progress().get("global_step", 0) <= STEPS, "batches that only accumulate are no steps"
    return trainer.global_step, trainer.optimizers[0].param_groups[0]["lr"]


def train_reference(steps):
    """Return the held-out loss of one process that trains the first ``steps`` of the job, without library or ZeRO."""
    torch.manual_seed(0)
    model = Classifier()
    optimizer = make_optimizer(model)
    schedule = deepspeed.runtime.lr_schedules.WarmupDecayLR(optimizer, steps, warmup_num_steps=2, warmup_max_lr=RATE)
    batch = 2 * BATCH * ACCUMULATE
    for samples in DataLoader(make_data(batch * STEPS, 0)[: batch * steps], batch):
        model(**samples)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    return describe(model)["loss"]


def describe(model):
    """Return digests of the master weights and of the weights that the model computes with, and the held-out loss."""
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        weights = torch.cat([one.detach().float().flatten() for one in model.parameters()])
    with torch.no_grad():
        loss = model.eval()(**next(iter(DataLoader(make_data(2000, 99), 2000))))["loss"].item()
    model.train()
    digest = hashlib.sha256(weights.numpy().tobytes()).hexdigest()
    return {"masters": TorchModel(model).fingerprint, "weights": digest, "loss": loss}


def main(mailbox, node, settings):
    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # it would be compiled first
    torch.manual_seed(0)
    model = Classifier()
    if node == "b":  # it joins second, so it must get the other node's weights
        nn.init.normal_(model.head.weight, std=5.0)
        while not Path(mailbox, MANIFEST).exists():
            time.sleep(0.05)
    # With split_work, the last step has fewer batches.
    samples = 2 * BATCH * (ACCUMULATE * STEPS - settings["short"])
    data = make_data(samples, 0 if settings["split"] else ord(node))
    # Rounds that wait for both nodes make the result independent of the load of the machine.
    algorithm = DiLoCo(
        sync_every=4, fragments=3, **({} if settings["split"] else {"overlap_steps": 0, "quorum_size": 2})
    )
    options = {"mailbox": mailbox, "algorithm": algorithm, "node": node, "min_nodes": 2, "callbacks": []}
    train = globals()[f"train_{settings['loop']}"]
    steps, rate = train(model, data, settings, options | {"split_work": settings["split"]})
    result = describe(model) | {"steps": steps, "rate": rate, "seen": model.seen}
    Path(mailbox).with_name(f"{node}-{os.environ['RANK']}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3]))
