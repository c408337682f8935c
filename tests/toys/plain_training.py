"""The toy as a plain loop. A run reads the source of its loop, so each shape is written out."""

import time

import torch

from gradientmail_core import DiLoCo, Session, is_first
from tests.device import DEVICE, IS_CPU
from tests.toys.data import make_loader
from tests.toys.node import Node
from tests.toys.table import Table
from tests.toys.torch_hook import AWAITED_INTERVAL


def train(node: Node) -> None:
    loop = Loop(node)
    getattr(loop, f"run_{node.toy.loop}")()
    if node.toy.has_run:
        loop.session.close()
    if node.toy.loop == "awaiting":
        secret = node.toy.run_options.get("secret")
        node.write("upload", is_first=is_first("upload", mailbox=f"{node.toy.folder}/run", secret=secret))


def _distribute(table: Table) -> torch.nn.Module:
    if not IS_CPU:
        torch.cuda.set_device(table.node.toy.rank)
    table.to(DEVICE)
    if table.node.toy.ranks == 1:
        return table
    torch.distributed.init_process_group("gloo" if IS_CPU else "nccl")
    return torch.nn.parallel.DistributedDataParallel(table)


class Loop:
    def __init__(self, node: Node) -> None:
        self.node = node
        self.toy = node.toy
        self.table = Table(node)
        self.model = _distribute(self.table)
        self.optimizer, self.scheduler = self.table.make_optimizer()
        self.loader = make_loader(node)

    def run_scheduled(self) -> None:
        toy = self.toy
        scaler = self.table.make_scaler()
        self._share()
        for _ in range(1 if toy.counts_steps and toy.has_run else toy.epochs):
            for number, batch in enumerate(self.loader, 1):
                scaler.scale(self.model(batch.to(DEVICE))["loss"]).backward()
                if number % toy.accumulate == 0:
                    scaler.step(self.optimizer)
                    scaler.update()
                    self.optimizer.zero_grad()
                    self.scheduler.step()
            self.node.write("epoch")
        self.table.note_end(self.scheduler.last_epoch)

    def run_deciding(self) -> None:
        """Evaluate after each epoch, for a plateau, an early stop and the best model."""
        toy = self.toy
        saved = {}
        self._share()
        if toy.has_run:
            self.loader.evaluate(self._evaluate, on_result=self._decide, monitor=toy.monitor)
        for step in range(toy.epoch_steps, toy.steps + 1, toy.epoch_steps):
            for batch in self.loader:
                self._train_step(batch)
            saved[step] = self.table.weights.detach().clone()
            is_stopped = self.loader.is_stopped if toy.has_run else self._decide(step, self.table.evaluate(step))
            if is_stopped:
                break
            if 0 < toy.leaves_at <= step:
                return
        best = min(self.node.scores, key=self.node.scores.get)
        if toy.has_run:
            best = self.loader.load_best() if toy.loads_best else best
            self.session.close()  # which must leave that model in place
        elif toy.loads_best:
            self.table.weights.data = saved[best]
        self.table.note_end(max(self.node.scores), best_step=best)

    def run_awaiting(self) -> None:
        self._share()
        for batch in self.loader:
            self._train_step(batch)
            if self.loader.position % AWAITED_INTERVAL == 0:
                self.node.write("after", step=self.loader.position)

    def run_pausing(self) -> None:
        """Merges are rare, so all steps are unpublished at the pause. With "swap", it evaluates other weights."""
        shift = 1.0 if self.toy.trouble == "swap" else 0.0
        self._share(algorithm=DiLoCo(sync_every=500), progress_timeout=6)
        for batch in self.loader:
            self._train_step(batch)
            if self.node.batches == self.toy.trouble_after:
                self.node.write("pause")
                self.table.weights.data -= shift
                with self.session.pause():
                    time.sleep(self.toy.trouble_seconds)
                self.table.weights.data += shift
        self.table.note_end(self.toy.steps)

    def run_resuming(self) -> None:
        """The last weight stands for those of the checkpoint."""
        start = self.toy.start_step or 0
        self.table.weights.data[-1] = start
        self._share(start_step=self.toy.start_step)
        for _ in range(start // self.toy.epoch_steps, self.toy.epochs):
            for batch in self.loader:
                self._train_step(batch)
        self.session.close()
        self.table.note_end(self.toy.steps)

    def _share(self, **options: object) -> None:
        toy = self.toy
        if toy.has_run:
            self.session = Session(self.model, **self.node.make_run_options(), **options).attach(self.optimizer)
            length = {"steps": toy.steps} if toy.counts_steps else {"epochs": toy.epochs}
            self.loader = self.session.split(self.loader, accumulate=toy.accumulate, **length)

    def _train_step(self, batch: torch.Tensor) -> None:
        self.model(batch.to(DEVICE))["loss"].backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def _evaluate(self) -> dict[str, float]:
        return self.table.eval().evaluate(self.loader.position)  # the run must restore the mode

    def _decide(self, step: int, metrics: dict[str, float]) -> bool:
        self.node.note_result(step, metrics["score"], metrics["sum"], self.table.weights)
        self.scheduler.step(metrics["score"])
        return self.node.is_out_of_patience(list(self.node.scores.values()))
