"""What a generated plain loop does with PyTorch, with or without Fabric."""

import os

import torch
from lightning.fabric import Fabric
from torch.utils.data import DataLoader, DistributedSampler, default_collate

from gradientmail_core import Session
from tests.generated.torch_parts import Net, make_data, make_loader, make_optimizer, make_rows, save


class Training:
    def __init__(self, script, seed):
        self.script = script
        self.is_main = os.environ.get("RANK", "0") == "0"
        self.scored = Net(script, seed).eval()
        self.net = Net(script, seed)
        self.model = self.net
        self.optimizer, self.scheduler = make_optimizer(script, self.net)
        self.loader = make_loader(script, seed)
        self.fabric = None
        self.sampler = None
        if script.tool == "fabric":
            self.fabric = Fabric(accelerator="cpu", devices=script.ranks)
            self.fabric.launch()
            self.model, self.optimizer = self.fabric.setup(self.net, self.optimizer)
            self.loader = self.fabric.setup_dataloaders(self.loader)
        elif script.ranks > 1:
            if not torch.distributed.is_initialized():
                torch.distributed.init_process_group("gloo")
            self.model = torch.nn.parallel.DistributedDataParallel(self.net)
            data = make_data(script, seed)
            self.sampler = DistributedSampler(data)
            self.loader = DataLoader(data, script.batch_size, sampler=self.sampler, drop_last=script.drop_last)

    def join(self, start):
        return Session(self.model, split_work=True, start_step=start).attach(self.optimizer)

    def begin_epoch(self, epoch):
        if self.sampler is not None:
            self.sampler.set_epoch(epoch - 1)

    def draw(self):
        data = self.loader.dataset
        return default_collate([data[index] for index in torch.randint(len(data), [self.script.batch_size])])

    def backward(self, batch):
        loss = self.model(**batch)["loss"] / self.script.accumulate
        if self.fabric is None:
            loss.backward()
        else:
            self.fabric.backward(loss)

    def step(self, number):
        if self.script.schedule == "by_hand":
            self.optimizer.param_groups[0]["lr"] = self.script.compute_rate(number)
        self.optimizer.step()
        self.optimizer.zero_grad()
        if self.script.schedule not in ("by_hand", "by_epoch", "plateau"):
            self.scheduler.step()

    def end_epoch(self):
        if self.script.schedule == "by_epoch":
            self.scheduler.step()

    def take_score(self, score):
        if self.script.schedule == "plateau":
            self.scheduler.step(score)

    @torch.no_grad()
    def validate(self, path=None):
        self.scored.load_state_dict(self.net.state_dict() if path is None else torch.load(f"{path}.pt"))
        return self.scored(**default_collate(make_rows(8)))["loss"].item()

    def save(self, path):
        save(self.net, f"{path}.pt")

    def save_checkpoint(self, path, variables):
        if self.is_main:
            torch.save([variables, *(one.state_dict() for one in self._list_stateful())], f"{path}.pt")

    def load_checkpoint(self, path):
        variables, *states = torch.load(f"{path}.pt")
        for one, state in zip(self._list_stateful(), states, strict=True):
            one.load_state_dict(state)
        return variables

    def _list_stateful(self):
        return [one for one in (self.net, self.optimizer, self.scheduler) if one is not None]
