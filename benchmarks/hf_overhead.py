"""Measures the time that the callback adds to a step of the Hugging Face Trainer.

    python benchmarks/hf_overhead.py [--json FILE] [--rounds 6]

A small Llama is trained alternately without and with the callback, with steps of about 20 ms. The node is alone in its
run and merges four fragments every 100 steps through a mailbox in memory.

CPU times are the most reliable figures, because they hardly depend on other programs: ``thread`` is the training thread
alone, ``process`` includes the engine's thread.
"""

import argparse
import json
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from torch.utils.data import Dataset
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    Trainer,
    TrainerCallback,
    TrainerControl,
    TrainerState,
    TrainingArguments,
)

import gradientmail_core as gm
from gradientmail_hf import GradientMailCallback

STEPS = 130
WARMUP = 10
TARGET_SECONDS = 0.020
LENGTH = 64
VOCABULARY = 256
SETTINGS = gm.DiLoCo(sync_every=100, fragments=4)


class RandomTokens(Dataset[dict[str, torch.Tensor]]):
    """Random tokens."""

    def __len__(self) -> int:
        return 1 << 20

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        tokens = torch.randint(VOCABULARY, (LENGTH,), generator=torch.Generator().manual_seed(index))
        return {"input_ids": tokens, "labels": tokens}


class Stopwatch(TrainerCallback):
    """Measures wall time and CPU time of each step."""

    def __init__(self) -> None:
        self._last = self._last_thread = self._last_process = 0.0
        self.seconds: list[float] = []
        self.thread: list[float] = []
        self.process: list[float] = []

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: object
    ) -> None:
        """Record a step."""
        now = time.perf_counter()
        thread = time.thread_time()
        process = time.process_time()
        self.seconds.append(now - self._last)
        self.thread.append(thread - self._last_thread)
        self.process.append(process - self._last_process)
        self._last = now
        self._last_thread = thread
        self._last_process = process


def small_llama() -> LlamaForCausalLM:
    """A Llama with about 400,000 parameters."""
    config = LlamaConfig(
        vocab_size=VOCABULARY, hidden_size=96, intermediate_size=256, num_hidden_layers=3, num_attention_heads=4
    )
    return LlamaForCausalLM(config)


@dataclass(frozen=True)
class StepTimes:
    """Wall time of each step of one training run and mean CPU times, in seconds, without the first steps."""

    seconds: list[float]
    thread: float
    process: float


def time_training(batch: int, callbacks: Sequence[TrainerCallback], steps: int = STEPS) -> StepTimes:
    """Train once and return the step times."""
    torch.manual_seed(0)
    watch = Stopwatch()
    with tempfile.TemporaryDirectory() as folder:
        args = TrainingArguments(
            folder,
            use_cpu=True,
            max_steps=steps,
            per_device_train_batch_size=batch,
            save_strategy="no",
            logging_strategy="no",
            report_to=[],
            disable_tqdm=True,
        )
        Trainer(small_llama(), args, train_dataset=RandomTokens(), callbacks=[*callbacks, watch]).train()
    means = (statistics.fmean(spent[WARMUP:]) for spent in (watch.thread, watch.process))
    return StepTimes(watch.seconds[WARMUP:], *means)


def choose_batch_size() -> int:
    """A batch size with which a step takes about :data:`TARGET_SECONDS`."""
    small, large = (time_training(batch, [], 30).thread for batch in (1, 9))
    seconds_per_sample = max((large - small) / 8, 1e-5)
    return max(1, round(1 + (TARGET_SECONDS - small) / seconds_per_sample))


def time_in_turns(batch: int, rounds: int) -> Iterator[tuple[StepTimes, StepTimes]]:
    """Yield step times without and with the callback. The one that runs first alternates."""
    for number in range(rounds):
        callback = GradientMailCallback(gm.MemoryMailbox(), SETTINGS, split_work=False, callbacks=[])
        order = [[], [callback]] if number % 2 == 0 else [[callback], []]
        measured = [time_training(batch, callbacks) for callbacks in order]
        yield (measured[0], measured[1]) if number % 2 == 0 else (measured[1], measured[0])


def measure(rounds: int) -> dict[str, float]:
    """Step times without (``stock``) and with the callback, and the difference in percent."""
    batch = choose_batch_size()
    pairs = list(time_in_turns(batch, rounds))
    stock = [seconds for without, _ in pairs for seconds in without.seconds]
    ours = [seconds for _, with_it in pairs for seconds in with_it.seconds]
    ratios = [statistics.median(with_it.seconds) / statistics.median(without.seconds) for without, with_it in pairs]
    thread = [statistics.median(times.thread for times in trainings) for trainings in zip(*pairs, strict=True)]
    process = [statistics.median(times.process for times in trainings) for trainings in zip(*pairs, strict=True)]
    return {
        "batch": float(batch),
        "stock_median_ms": statistics.median(stock) * 1e3,
        "callback_median_ms": statistics.median(ours) * 1e3,
        "stock_mean_ms": statistics.fmean(stock) * 1e3,
        "callback_mean_ms": statistics.fmean(ours) * 1e3,
        "stock_thread_ms": thread[0] * 1e3,
        "callback_thread_ms": thread[1] * 1e3,
        "stock_process_ms": process[0] * 1e3,
        "callback_process_ms": process[1] * 1e3,
        "median_overhead_percent": (statistics.median(ratios) - 1) * 100,
        "mean_overhead_percent": (statistics.fmean(ours) / statistics.fmean(stock) - 1) * 100,
        "thread_overhead_percent": (thread[1] / thread[0] - 1) * 100,
        "process_overhead_percent": (process[1] / process[0] - 1) * 100,
    }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--rounds", type=int, default=6)
    options = parser.parse_args()
    figures = measure(options.rounds)
    for name, value in figures.items():
        print(f"{name:28} {value:8.2f}")
    if options.json is not None:
        options.json.write_text(json.dumps(figures, indent=1) + "\n")


if __name__ == "__main__":
    main()
