"""Measures what merging a 7B model's LoRA adapter takes from the training thread, in copies of the adapter.

    python -m benchmarks.adapter_merge [--steps 24] [--step-seconds 4]

Two processes share a job through a directory. The model has all modules of Llama 7B, and an adapter of 40 M parameters.
Its frozen weights are left out, noise stands for training, and sleep for the GPU. All times are processor times.
"""

import argparse
import multiprocessing
import os
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from statistics import fmean, median
from unittest.mock import patch

import torch
from peft import LoraConfig, get_peft_model
from transformers import LlamaConfig, LlamaForCausalLM

from gradientmail_core import DiLoCo, Session
from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.events import Event, FragmentAligned

WARM_UP = 3
"""The first steps of a node aren't measured, because they get new memory from the system."""


def make_model() -> torch.nn.Module:
    """Return the model, with one value in place of each frozen tensor."""
    torch.manual_seed(0)
    with torch.device("meta"):
        model = get_peft_model(LlamaForCausalLM(LlamaConfig()), LoraConfig(r=16, target_modules="all-linear"))
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False)):
            values = torch.rand(parameter.shape if parameter.requires_grad else (1, 1)) / 50
            setattr(module, name, torch.nn.Parameter(values, parameter.requires_grad))
    return model


def train(folder: str, steps: int, step_seconds: float, seed: int) -> dict[str, float]:
    """Return one node's seconds for a copy, for a merge, and for the rest of the library's work in a step."""
    model = TorchModel(make_model())
    events = list[Event]()
    trained = [model.parameter(name).detach() for name in sorted(model.parameter_names)]
    copies = [parameter.clone() for parameter in trained]
    settings = DiLoCo(prefer="speed", delta_codec="INT2").for_size(model.schema.elements)  # as on a usual link
    torch.manual_seed(seed)
    with patch("gradientmail_core.session.participant.is_on_cpu", return_value=False):
        session = Session(
            model, mailbox=folder, algorithm=settings, split_work=True, min_nodes=2, callbacks=[events.append]
        )
    copying = []
    readings = list[tuple[float, ...]]()
    script_seconds = 0.0
    merge_seconds = 0.0
    with session:
        for _ in session.split(range(steps), epochs=1):
            started = time.thread_time()
            merges = sum(isinstance(event, FragmentAligned) for event in events)
            other_work = started - script_seconds - merge_seconds
            other_threads = time.process_time() - started
            readings.append((len(readings), merges / settings.fragments, merge_seconds, other_work, other_threads))
            noise = torch.randn(max(parameter.numel() for parameter in trained))
            for parameter in trained:
                parameter.add_(noise[: parameter.numel()].view_as(parameter), alpha=1e-4)
            time.sleep(step_seconds)
            copied_from = time.thread_time()
            for parameter, copy in zip(trained, copies, strict=True):
                copy.copy_(parameter)
            copying.append(time.thread_time() - copied_from)
            script_seconds += (stepped_from := time.thread_time()) - started
            session.step()
            merge_seconds += time.thread_time() - stepped_from
            model.find_newly_trainable()  # as the integrations do
    made, merged, merging, other_work, other_threads = (
        b - a for a, b in zip(readings[WARM_UP], readings[-2], strict=True)
    )
    print(f"A node timed {merged:g} merges of {model.schema.elements:,} parameters in {made} steps after its warm-up.")
    return {
        "a copy": median(copying),
        "training thread, for a merge": merging / merged,
        "training thread, for each step": other_work / made,
        "other threads, for a merge": other_threads / merged,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=24, help="of both nodes together; at least 16")
    parser.add_argument("--step-seconds", type=float, default=4.0)
    options = parser.parse_args()
    if options.steps < 16:
        parser.error("fewer than 16 steps leave no merge to measure")
    torch.set_num_threads(1)
    os.environ["GRADIENTMAIL_THREADS"] = "1"
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(2, multiprocessing.get_context("fork")) as pool:
        nodes = list(pool.map(partial(train, folder, options.steps, options.step_seconds), (1, 2)))
    means = {name: fmean(node[name] for node in nodes) for name in nodes[0]}
    for name, seconds in means.items():
        print(f"{name}: {1000 * seconds:.0f} ms, {seconds / means['a copy']:.1f} copies")


if __name__ == "__main__":
    main()
