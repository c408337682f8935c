"""A regression whose learning rate can explode: ``python -m tests.split_work.diverging MAILBOX NODE STEP SEED``."""

import sys
import time

import torch

from gradientmail_core import Session

STEPS, NODES = 150, 2


def make_model(seed=0):
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))


def compute_loss(model, seed, samples):
    inputs = torch.randn(samples, 9, generator=torch.Generator().manual_seed(seed))
    targets = inputs[:, :4].sum(1).tanh() + inputs[:, 4] + 0.3 * inputs[:, 8]
    return (model(inputs[:, :8])[:, 0] - targets).square().mean()


def train(mailbox, node, diverges_at, seed):
    model = make_model(seed)
    optimizer = torch.optim.Adam(model.parameters(), 0.02)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: 500 if step > diverges_at else 1 - step / STEPS
    )
    with Session(model, mailbox=mailbox, node=node, split_work=True, min_nodes=NODES) as session:
        for step in session.split(range(STEPS)):
            compute_loss(model, step, 64).backward()
            time.sleep(0.04)
            optimizer.step()
            session.step()
            optimizer.zero_grad()
            schedule.step()


if __name__ == "__main__":
    train(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
