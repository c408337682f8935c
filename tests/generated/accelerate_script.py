"""A generated Accelerate loop, which the launcher edits when it is imported."""

from pathlib import Path

from accelerate import Accelerator
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

from tests.generated.script import EPOCH_STEPS
from tests.generated.torch_parts import Net, OwnCode, make_loader, make_optimizer, make_rows, save


def train(script, out, seed):
    accelerator, net = Accelerator(cpu=True, gradient_accumulation_steps=script.accumulate), Net(script, seed)
    model, optimizer, scheduler, loader, held_out = accelerator.prepare(
        net, *make_optimizer(script, net), make_loader(script, seed), DataLoader(make_rows(8), 4)
    )
    own, average, step = OwnCode(script, net, out), AveragedModel(net), 0
    if "resume" in script.features and (saved := [int(one.name[5:]) for one in Path(out).glob("step-*")]):
        accelerator.load_state(f"{out}/step-{(step := max(saved))}")
    for _epoch in range(step // EPOCH_STEPS, script.epochs):
        rest = accelerator.skip_first_batches(loader, step % EPOCH_STEPS * script.accumulate)
        for batch in rest:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                step += 1
                own.end_step(step)
                if "average" in script.features:
                    average.update_parameters(net)
                if script.evaluate and step % script.evaluate == 0:
                    accelerator.print(sum(net(**rows)["loss"].item() for rows in held_out))
                if script.save and step % script.save == 0:
                    accelerator.save_state(f"{out}/step-{step}")
            if step >= script.steps:
                break
    save(net, f"{out}/final.pt")
