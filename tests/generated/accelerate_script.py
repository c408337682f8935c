"""A generated Accelerate loop, which the launcher edits when it is imported."""

from pathlib import Path

from accelerate import Accelerator
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader
from tqdm import tqdm

from tests.device import IS_CPU
from tests.generated.script import EPOCH_STEPS
from tests.generated.torch_parts import Net, OwnCode, make_loader, make_optimizer, make_rows, save


def train(script, out, seed):
    accelerator, net = Accelerator(cpu=IS_CPU, gradient_accumulation_steps=script.accumulate), Net(script, seed)
    model, optimizer, scheduler, loader, held_out = accelerator.prepare(
        net, *make_optimizer(script, net), make_loader(script, seed), DataLoader(make_rows(8), 4)
    )
    own, average, step = OwnCode(script, net, out), AveragedModel(net), 0
    if script.schedule == "by_epoch":
        for _epoch in range(script.epochs):
            for batch in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(model(**batch)["loss"])
                    optimizer.step()
                    optimizer.zero_grad()
                if accelerator.sync_gradients:
                    step += 1
                    own.end_step(step)
            scheduler.step()
            accelerator.print(sum(net(**rows)["loss"].item() for rows in held_out))
        save(net, f"{out}/final.pt")
        return
    if script.counts_batches:
        count = 0
        for epoch in range(1, script.epochs + 1):
            indices = []
            for index, batch in enumerate(tqdm(loader), 1):
                with accelerator.accumulate(model):
                    accelerator.backward(model(**batch)["loss"])
                    optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
                count += 1
                indices.append(index)
                assert count == (epoch - 1) * len(loader) + index
                assert accelerator.sync_gradients == (index % script.accumulate == 0)
                if index % script.accumulate == 0:
                    own.end_step(count // script.accumulate)
                    average.update_parameters(net)
            assert indices == [*range(1, len(loader) + 1)][len(loader) - len(indices) :]
            accelerator.print(sum(net(**rows)["loss"].item() for rows in held_out))
        save(net, f"{out}/final.pt")
        return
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
