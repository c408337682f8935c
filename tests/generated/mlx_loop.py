"""What a generated plain loop does with MLX."""

import mlx.core as mx
import numpy as np
from mlx import nn, optimizers
from mlx.utils import tree_map

from gradientmail_core import Session


def make_batches(count, size, seed):
    return [mx.array(one) for one in np.random.default_rng(seed).standard_normal((count, size, 4), np.float32)]


class Training:
    is_main = True

    def __init__(self, script, seed):
        mx.random.seed(seed + script.base_model)
        self.script = script
        self.model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
        self.model.apply(lambda weight: weight * script.tuning)
        self.optimizer = getattr(optimizers, script.optimizer)(script.rate)
        self.loader = make_batches(script.samples // script.batch_size, script.batch_size, seed + script.dataset)
        self.gradients = []

    def join(self, start):
        self.session = Session(self.model, split_work=True, start_step=start).join()
        return self.session

    def compute_loss(self, batch):
        return (self.model(batch)[:, 0] - batch.sum(1)).square().mean()

    def draw(self):
        return self.loader[np.random.randint(len(self.loader))]

    def backward(self, batch):
        self.gradients.append(nn.value_and_grad(self.model, self.compute_loss)(batch)[1])

    def step(self, number):
        if self.script.schedule == "by_hand":
            self.optimizer.learning_rate = self.script.compute_rate(number)
        self.optimizer.update(self.model, tree_map(lambda *parts: sum(parts) / len(parts), *self.gradients))
        self.gradients.clear()
        mx.eval(self.model.parameters(), self.optimizer.state)
        self.session.step()

    def validate(self, path=None):
        own = self.model.parameters()
        if path is not None:
            self.model.load_weights(f"{path}.safetensors")
        loss = self.compute_loss(make_batches(1, 8, 9)[0]).item()
        self.model.update(own)
        return loss

    def save(self, path):
        self.model.save_weights(f"{path}.safetensors")

    def save_checkpoint(self, path, variables):
        self.save(path)

    def begin_epoch(self, epoch):
        """A list has one order."""

    def end_epoch(self):
        """MLX has no scheduler for epochs."""

    def take_score(self, score):
        """MLX has no scheduler for plateaus."""
