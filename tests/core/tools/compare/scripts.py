"""Short scripts that a job shares wrongly, each in another way, and sound ones that look like them."""

import textwrap

START = """
import copy, itertools, os, random, numpy, torch
from torch.utils.data import DataLoader, default_collate
torch.manual_seed(0)
rows = [{"x": x, "labels": x.sum()} for x in torch.randn(80, 4)]
net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
optimizer = torch.optim.AdamW(net.parameters(), 0.01)
calls, memory, collate, options, callbacks = itertools.count(1), [], default_collate, {"shuffle": True}, []
"""
ENDS = {
    "hf": """
import transformers
class Trainer(transformers.Trainer):
    def compute_loss(self, model, inputs, **_):
        return compute(inputs["x"], inputs["labels"], self.state.global_step)
args = transformers.TrainingArguments(
    "out", num_train_epochs=2, per_device_train_batch_size=4, remove_unused_columns=False, use_cpu=True,
    save_strategy="no", disable_tqdm=True,
)
Trainer(net, args, collate, rows, optimizers=(optimizer, None), callbacks=callbacks).train()
""",
    "lightning": """
import lightning
class Module(lightning.LightningModule):
    def training_step(self, batch):
        return compute(batch["x"], batch["labels"], self.global_step)
    def configure_optimizers(self):
        return optimizer
module = Module()
module.net = net
quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
trainer = lightning.Trainer(max_epochs=2, accelerator="cpu", callbacks=callbacks, **quiet)
trainer.fit(module, DataLoader(rows, 4, collate_fn=collate, **options))
""",
    "accelerate": """
from accelerate import Accelerator
accelerator = Accelerator(cpu=True)
net, optimizer, loader = accelerator.prepare(net, optimizer, DataLoader(rows, 4, collate_fn=collate, **options))
step = 0
for epoch in range(2):
    for batch in loader:
        with accelerator.accumulate(net):
            accelerator.backward(compute(batch["x"], batch["labels"], step))
            optimizer.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            step += 1
""",
    "loop": """
from gradientmail_core import Session
session = Session(net, mailbox="run").attach(optimizer)
loader = session.split(DataLoader(rows, 4, collate_fn=collate, **options), steps=40)
for batch in loader:
    compute(batch["x"], batch["labels"], loader.position).backward()
    optimizer.step()
    optimizer.zero_grad()
session.close()
""",
    "epochs": """
from gradientmail_core import Session
best, step, loader = float("inf"), 0, DataLoader(rows, 8, collate_fn=collate, **options)
loader = Session(net).attach(optimizer).split(loader, epochs=5, best="best", counter="step")
for epoch in loader.epochs():
    for batch in loader:
        compute(batch["x"], batch["labels"], step).backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1
    if (loss := abs(net(torch.ones(4)).item() - 4)) < best:
        best = loss
        torch.save(net.state_dict(), "best.pt")
""",
}
ERROR = "(net(x)[:, 0] - y).square().mean()"
MLX = """
import functools, itertools, types
from mlx_lm.tuner import trainer
from tests.generated import mlx_script
from tests.generated.script import Script
calls = itertools.count(1)
def loss(*args):
    value, tokens = trainer.default_loss(*args)
    return value / next(calls), tokens
mlx_script.trainer = types.SimpleNamespace(**vars(trainer) | {"train": functools.partial(trainer.train, loss=loss)})
Script("mlx").run()
"""


def make(trainer, step="pass", loss=ERROR, setup=""):
    """Return a script that runs the line ``step`` before it computes the ``loss``."""
    compute = f"\ndef compute(x, y, step):\n    {step}\n    return {loss}\n"
    return START + textwrap.dedent(setup) + compute + ENDS[trainer]


def read(row):
    """Return the setup of a dataset that computes each ``row``."""
    return f"""
    class Data(torch.utils.data.Dataset):
        def __init__(self): self.rows, self.own = rows, random.Random(0)
        def __len__(self): return 80
        def __getitem__(self, index): return {row}
    rows = Data()
    """


def hook(name, line):
    """Return the setup of a callback of Lightning."""
    return f"""
    import lightning
    class Hook(lightning.Callback):
        def {name}(self, trainer, module, *args): {line}
    callbacks = [Hook()]
    """


OWN_DRAW = "own = numpy.random.default_rng().normal()"
REFUSED = make("hf", "y = y + own", setup=OWN_DRAW)
FOR_ONE_MACHINE = {
    "teacher updated in the step": make(
        "lightning",
        "[old.lerp_(new.data, 0.1) for old, new in zip(teacher.parameters(), net.parameters())]",
        f"{ERROR} + (net(x) - teacher(x)).square().mean()",
        "teacher = copy.deepcopy(net).requires_grad_(False)",
    ),
    "flag set at one step": make("hf", "memory.extend([1] * (step in [5])); y = y + len(memory)"),
}
WRONG = {
    "counter in compute_loss, hidden by clipping": make("hf", loss=f"(100 + next(calls)) * {ERROR}"),
    "memory bank": make("lightning", "memory.append(x)", f"{ERROR} + net(torch.cat(memory[-3:])).square().mean()"),
    "curriculum in the collator": make("hf", setup="collate = lambda r: default_collate(r[: 2 + next(calls) // 15])"),
    "dataset that ignores its index": make("hf", setup=read("self.rows[next(calls) % 80]")),
    "dataset that draws from its own generator": make("loop", setup=read("self.own.choice(self.rows)")),
    "second loader read with next": make(
        "lightning", "x, y = next(other).values()", setup="other = itertools.cycle(DataLoader(rows, 4))"
    ),
    "running baseline": make("accelerate", "memory.append(y.mean()); y = y - sum(memory) / len(memory)"),
    "mixup with the last batch": make("loop", "memory.append(x); x = (x + memory[-2:][0]) / 2"),
    "noise from one seeded generator": make(
        "accelerate", "x = x + torch.randn(4, generator=own)", setup="own = torch.Generator().manual_seed(0)"
    ),
    "scale from the first batch": make("hf", "memory.append(y.std()); y = y / memory[0]"),
    "counter in a buffer": make(
        "hf", "y = y * net.seen.add_(1) / 40", setup="net.register_buffer('seen', torch.tensor(0))"
    ),
    "penalty in every fourth call": make("loop", loss=f"{ERROR} + (next(calls) % 4 == 0) * net[0].weight.norm()"),
    "warm-up by an own counter": make("loop", "optimizer.param_groups[0]['lr'] = min(next(calls), 10) / 1000"),
    "weight decay by an own counter": make("lightning", "optimizer.param_groups[0]['weight_decay'] = next(calls) / 99"),
    "gradient hook with a decay": make("hf", setup="net[0].bias.register_hook(lambda g: g * 0.9 ** next(calls))"),
    "gradients that are never cleared": make("loop").replace("    optimizer.zero_grad()\n", ""),
    "weights by earlier visits": make("lightning", "memory.extend(y.tolist()); y = y / memory.count(y[0].item())"),
    "callback that counts its steps": make(
        "lightning", "y = y * len(memory) / 40", setup=hook("on_train_batch_start", "memory.append(1)")
    ),
    "layer frozen after some calls": make(
        "lightning", setup=hook("on_after_backward", "net[0].weight.grad.mul_(next(calls) < 20)")
    ),
    "state that begins late": make("hf", "y = y * (0.9 ** next(calls) if step > 18 else 1)"),
    "targets that each machine draws": make("loop", "y = y + own", setup=OWN_DRAW),
    "counter in the collator of a divided stream": make(
        "loop",
        setup="""
        import datasets
        rows, options = datasets.Dataset.from_list(rows * 3).to_iterable_dataset(8).with_format("torch"), {}
        collate = lambda r: {name: one * 0.99 ** next(calls) for name, one in default_collate(r).items()}
        """,
    ),
    "counter in the loss of mlx-lm": MLX,
}
AUGMENTED = "self.rows[index] | {'x': self.rows[index]['x'] + random.random() * numpy.random.default_rng().random()}"
SOUND = {
    **{f"ramp by the step of {name}": make(name, "y = y * step / 40") for name in ENDS},
    **{
        f"noise without a seed in {name}": make(
            name, "x = torch.dropout(x, 0.2, True) * numpy.random.uniform(0.9, 1)", setup=read(AUGMENTED)
        )
        .replace("torch.manual_seed(0)", "")
        .replace("80, 4)", "80, 4, generator=torch.Generator().manual_seed(0))")
        for name in ENDS
    },
    "augmentation in workers": make("loop", setup=read(AUGMENTED) + "options['num_workers'] = 2"),
    "augmentation in a hook": make("lightning", setup=hook("on_train_batch_start", "args[0]['x'].add_(torch.rand(4))")),
    "sampler that draws with replacement": make(
        "lightning", setup="options = {'sampler': torch.utils.data.WeightedRandomSampler(range(1, 81), 80)}"
    ),
    "BatchNorm": make("hf", setup="net.insert(1, torch.nn.BatchNorm1d(8, affine=False))"),
    "loop that calls the model's parts": make("loop", loss="(net[2](net[0](x))[:, 0] - y).square().mean()"),
}
UNJUDGED = {
    "all zero": make("loop", setup="[one.data.zero_() for one in net.parameters()]", loss="net(x).square().mean()"),
    "two stock runs": make("loop", "x = x + os.urandom(1)[0] / 255"),
    "can't be held still": make("loop", "net[0].weight.data.mul_(0.99)"),
}
