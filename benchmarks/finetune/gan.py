"""A tiny GAN that learns a cloud of points. Its two halves play against each other, so no loss descends."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.finetune.job import Batch, Job
from benchmarks.finetune.tasks import Task

CENTER: Final = (2.0, -1.0)
SPREAD: Final = 0.3
POINTS: Final = 960
NOISE: Final = 4
WIDTH: Final = 32
JUDGE_RATE_FACTOR: Final = 3


class Game(nn.Module):
    """A generator, and the discriminator that judges its points."""

    def __init__(self) -> None:
        super().__init__()
        self.maker = nn.Sequential(
            nn.Linear(NOISE, WIDTH), nn.BatchNorm1d(WIDTH), nn.LeakyReLU(0.2), nn.Linear(WIDTH, 2)
        )
        self.judge = nn.Sequential(nn.Linear(2, WIDTH), nn.LeakyReLU(0.2), nn.Linear(WIDTH, 1))


def load(task: Task, folder: Path | None) -> Job:
    points = torch.tensor(CENTER) + SPREAD * torch.randn(2, POINTS, 2)
    collate: Any = torch.utils.data.default_collate
    return Job(task, Game(), [{"points": point} for point in points[0]], [{"points": points[1]}], collate)


def make_optimizers(game: Game, rate: float) -> list[torch.optim.Optimizer]:
    """Return an Adam for each half. They take turns."""
    rates = {game.maker: rate, game.judge: JUDGE_RATE_FACTOR * rate}
    return [torch.optim.Adam(half.parameters(), own_rate, betas=(0.5, 0.999)) for half, own_rate in rates.items()]


def compute_loss(game: Game, batch: Batch) -> Tensor:
    """Return the sum of both halves' losses. Each reaches only its own half's gradients."""
    made = game.maker(torch.randn(len(batch["points"]), NOISE))
    fixed_judge = {name: weight.detach() for name, weight in game.judge.named_parameters()}
    fooling = functional.softplus(-torch.func.functional_call(game.judge, fixed_judge, made))
    judging = functional.softplus(-game.judge(batch["points"])) + functional.softplus(game.judge(made.detach()))
    loss: Tensor = fooling.mean() + judging.mean() / 2
    return loss


def score(game: Any, batches: Sequence[Batch]) -> tuple[float, float]:
    """Return the distance of the made points' mean and spread from the real ones', and the share inside the cloud."""
    (real,) = (batch["points"] for batch in batches)
    made = game.maker(torch.randn(len(real), NOISE))
    distance = torch.dist(torch.cat(torch.std_mean(made, 0)), torch.cat(torch.std_mean(real, 0)))
    is_inside = (made - real.mean(0)).norm(dim=1) < 3 * SPREAD
    return float(distance), float(is_inside.float().mean())
