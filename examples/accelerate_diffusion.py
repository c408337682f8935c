"""A small flow-matching model with a moving average, in a loop like those of diffusers. It has no line of ours.

    gradientmail run --on gpu-2 -- python examples/accelerate_diffusion.py

The model learns to turn noise into points on a circle of radius 2.
With ``--prodigy``, it needs no learning rate (``pip install prodigyopt``).
"""

import sys

import torch
from accelerate import Accelerator
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

torch.manual_seed(0)
accelerator = Accelerator()
model = nn.Sequential(nn.Linear(3, 64), nn.GELU(), nn.Linear(64, 64), nn.GELU(), nn.Linear(64, 2))
average = AveragedModel(model, accelerator.device, multi_avg_fn=get_ema_multi_avg_fn(0.98))
loader = torch.utils.data.DataLoader(2 * nn.functional.normalize(torch.randn(25_600, 2)), 128, shuffle=True)
if "--prodigy" in sys.argv:
    from prodigyopt import Prodigy

    optimizer = Prodigy(model.parameters(), use_bias_correction=True, safeguard_warmup=True)
else:
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)

global_step = 0
for epoch in range(4):
    for points in loader:
        with accelerator.accumulate(model):
            noise = torch.randn_like(points)
            time = torch.rand_like(points[:, :1])
            velocity = model(torch.cat([noise.lerp(points, time), time], 1))
            accelerator.backward(nn.functional.mse_loss(velocity, points - noise))
            optimizer.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            average.update_parameters(model)
            global_step += 1

    samples = torch.randn(1000, 2, device=accelerator.device)
    for time in torch.arange(0, 1, 0.02, device=accelerator.device):
        samples += 0.02 * average(torch.cat([samples, time.expand(1000, 1)], 1)).detach()
    accelerator.print(f"epoch {epoch}, step {global_step}: radius {samples.norm(dim=1).mean():.2f}")
