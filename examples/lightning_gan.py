"""A GAN in Lightning with manual optimization and two optimizers, trained on several machines.

    python examples/lightning_gan.py gpu-2

The generator learns to place points on a circle. Both networks are merged. Each batch counts as one step of the run,
although two optimizers take a step.
"""

import math
import sys

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor, nn
from torch.nn.functional import binary_cross_entropy_with_logits
from torch.utils.data import DataLoader, TensorDataset

from gradientmail_lightning import GradientMailStrategy

NOISE = 4
STEPS = 150


def network(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(
        nn.Linear(inputs, 64), nn.LeakyReLU(0.2), nn.Linear(64, 64), nn.LeakyReLU(0.2), nn.Linear(64, outputs)
    )


class Circle(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.generator = network(NOISE, 2)
        self.discriminator = network(2, 1)

    def training_step(self, batch: list[Tensor], index: int) -> None:
        (real,) = batch
        discriminator_optimizer, generator_optimizer = self.optimizers()
        fake = self.generator(torch.randn(len(real), NOISE, device=self.device))
        discriminator_loss = self.discriminator_loss(real, 1.0) + self.discriminator_loss(fake.detach(), 0.0)
        discriminator_optimizer.zero_grad()
        self.manual_backward(discriminator_loss)
        discriminator_optimizer.step()
        generator_loss = self.discriminator_loss(fake, 1.0)
        generator_optimizer.zero_grad()
        self.manual_backward(generator_loss)
        generator_optimizer.step()
        self.log_dict({"discriminator": discriminator_loss, "generator": generator_loss}, prog_bar=True)

    def discriminator_loss(self, points: Tensor, label: float) -> Tensor:
        logits = self.discriminator(points)
        return binary_cross_entropy_with_logits(logits, torch.full_like(logits, label))

    def configure_optimizers(self) -> list[torch.optim.Optimizer]:
        return [
            torch.optim.Adam(net.parameters(), lr=2e-3, betas=(0.5, 0.999))
            for net in (self.discriminator, self.generator)
        ]


def main(hosts: list[str] | None) -> None:
    torch.manual_seed(0)  # the same data on every machine
    angles = torch.rand(4096) * 2 * math.pi
    data = TensorDataset(torch.stack([angles.cos(), angles.sin()], dim=1))
    strategy = GradientMailStrategy(on=hosts)
    max_steps = 2 * STEPS  # Lightning counts the steps of both optimizers
    trainer = Trainer(strategy=strategy, max_steps=max_steps, max_epochs=-1, logger=False, enable_checkpointing=False)
    model = Circle()
    trainer.fit(model, DataLoader(data, batch_size=64, shuffle=True))
    with torch.no_grad():
        radius = model.generator(torch.randn(1000, NOISE)).norm(dim=1)
    print(f"generated points have a radius of {radius.mean():.2f} ± {radius.std():.2f}")


if __name__ == "__main__":
    main(sys.argv[1:] or None)
