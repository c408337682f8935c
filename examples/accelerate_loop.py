"""A training loop with Hugging Face Accelerate on several machines.

gradientmail run --on gpu-2 -- accelerate launch --num_processes 2 examples/accelerate_loop.py
"""

import torch
from accelerate import Accelerator

from gradientmail_hf.accelerate import SharedLoop


def main() -> None:
    torch.manual_seed(0)
    accelerator = Accelerator()
    model = torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
    loader = torch.utils.data.DataLoader(torch.randn(6400, 16), batch_size=32, shuffle=True)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=1e-2), loader)
    for _, epoch in (loop := SharedLoop(accelerator, loader, range(3))):
        for step, _, inputs in loop.enumerate(loader):
            for _ in loop.accumulate(model):  # only in this machine's steps
                loss = (model(inputs) - inputs.sin().sum(1, keepdim=True)).pow(2).mean()
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:  # once in each step of the job
                step += 1
                if step % 100 == 0:
                    accelerator.print(f"epoch {epoch}, step {step}: loss {loss.item():.3f}")
    accelerator.end_training()


if __name__ == "__main__":
    main()
