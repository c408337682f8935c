"""Measures how far the trial steps of two machines are apart, for harmless differences and for real ones.

    python -m benchmarks.same_step [MODEL ...]

Each line compares a variant with the first machine, as a machine that joins would. The models are
from the hub. The diffusion model needs the package diffusers.
"""

import argparse
import logging
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, TypeVar
from unittest import mock

import peft
import torch
import transformers
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

from gradientmail_core.protocol.step_result import Gap, StepResult
from gradientmail_core.session.driver.admission import Admission
from gradientmail_core.session.driver.step_proof import StepProof
from gradientmail_hf import GradientMailCallback

T = TypeVar("T")
BATCH: Final = 4
QUESTIONS: Final = (
    ("My card still hasn't arrived. When will it be here?", "It usually takes five working days."),
    ("Why was I charged a fee for taking out cash?", "Withdrawals above your monthly limit cost two percent."),
    ("How do I change my PIN?", "Use any cash machine with our logo, and choose PIN services."),
    ("The exchange rate on my last payment looks wrong.", "We use the rate of the day on which it is settled."),
)


@dataclass(frozen=True, slots=True)
class Variant:
    """How one machine runs the script. ``precision`` is ``fp32``, ``mixed`` (bf16 in autocast) or ``bf16``."""

    precision: str = "fp32"
    attention: str = "sdpa"
    is_halved: bool = False
    smoothing: float = 0.0
    weight: float = 1.0
    template: str = "Question: {}\nAnswer:"
    has_mask: bool = True


CHANGES: Final[Mapping[str, Mapping[str, Any]]] = {
    "fp32": {"precision": "fp32"},
    "bf16 in autocast": {"precision": "mixed"},
    "bf16": {"precision": "bf16"},
    "eager attention": {"attention": "eager"},
    "halved batch": {"is_halved": True},
    "label smoothing 0.1": {"smoothing": 0.1},
    "loss weight 1.1": {"weight": 1.1},
    "other template": {"template": "Q: {}\nA:"},
    "other mask": {"has_mask": False},
}
MODELS: Final = {
    "causal-lora": "HuggingFaceTB/SmolLM2-135M-Instruct",
    "causal": "distilbert/distilgpt2",
    "encoder": "distilbert/distilbert-base-uncased",
    "diffusion": "google/ddpm-cifar10-32",
}


class WideProducts(TorchDispatchMode):  # type: ignore[no-untyped-call]  # torch leaves it unannotated
    """Sums products of bf16 in fp32 and rounds the result, as a GPU does. Many CPUs take minutes for them otherwise."""

    def __torch_dispatch__(self, operation: Any, _: object, args: Any = (), kwargs: Any = None) -> Any:
        is_product = operation.overloadpacket.__name__ in {"mm", "addmm", "bmm", "convolution", "convolution_backward"}
        if not is_product or args[0].dtype != torch.bfloat16:
            return operation(*args, **kwargs or {})
        result = operation(*tree_map_only(torch.Tensor, torch.Tensor.float, args), **kwargs or {})
        return tree_map_only(torch.Tensor, torch.Tensor.bfloat16, result)


def widen(function: Callable[..., T]) -> Callable[..., T]:
    """Return ``function`` with the products of :class:`WideProducts`."""

    def call(*args: object, **kwargs: object) -> T:
        with WideProducts():  # type: ignore[no-untyped-call]
            return function(*args, **kwargs)

    return call


class Script(transformers.Trainer):
    """A trainer with a loss of its own, whose values no setting shows."""

    variant: Variant

    def compute_loss(self, model: Any, inputs: Any, *_: object, **__: object) -> Any:
        """Return the weighted cross entropy, or for pictures the error of the predicted noise."""
        if "pictures" in inputs:
            pictures = inputs["pictures"].to(model.dtype)
            noise = torch.randn_like(pictures)
            predicted = model((pictures + noise) / 2**0.5, torch.randint(1000, (len(pictures),))).sample
            return self.variant.weight * functional.mse_loss(predicted.float(), noise.float())
        labels = inputs.pop("labels")
        scores = model(**inputs).logits.float()
        if scores.ndim == 3:
            scores, labels = scores[:, :-1].flatten(0, 1), labels[:, 1:].flatten()
        return self.variant.weight * functional.cross_entropy(scores, labels, label_smoothing=self.variant.smoothing)


def load(kind: str, variant: Variant) -> tuple[Any, Callable[[list[int]], dict[str, torch.Tensor]]]:
    """Return a pretrained model, and the function that makes a batch from the numbers of its samples."""
    dtype = torch.bfloat16 if variant.precision == "bf16" else torch.float32
    if kind == "diffusion":
        from diffusers import UNet2DModel

        pictures = torch.rand(len(QUESTIONS), 3, 32, 32, generator=torch.Generator().manual_seed(0))
        pictures[:, :, :8] *= variant.has_mask
        return UNet2DModel.from_pretrained(MODELS[kind]).to(dtype), lambda rows: {"pictures": pictures[rows]}

    tokenizer = transformers.AutoTokenizer.from_pretrained(MODELS[kind], padding_side="right")
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    loader: Any = getattr(transformers, f"AutoModelFor{'SequenceClassification' if kind == 'encoder' else 'CausalLM'}")
    model = loader.from_pretrained(MODELS[kind], dtype=dtype, attn_implementation=variant.attention)

    def collate(rows: list[int]) -> dict[str, torch.Tensor]:
        prompts = [variant.template.format(QUESTIONS[row][0]) for row in rows]
        texts = [f"{prompt} {QUESTIONS[row][1]}" for prompt, row in zip(prompts, rows, strict=True)]
        batch = dict(tokenizer(texts, padding=True, return_tensors="pt", return_token_type_ids=False))
        if kind == "encoder":
            batch["attention_mask"] |= not variant.has_mask
            return batch | {"labels": torch.tensor(rows) // 3}
        labels = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
        for row, prompt in enumerate(prompts if variant.has_mask else ()):
            labels[row, : len(tokenizer(prompt).input_ids)] = -100
        return batch | {"labels": labels}

    config = peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear")
    return peft.get_peft_model(model, config) if kind == "causal-lora" else model, collate


def with_proof(kind: str, variant: Variant, use: Callable[[StepProof], T]) -> T:
    """Begin a job with a variant, and return what ``use`` makes of its trial steps, in place of the training."""
    results: list[T] = []

    def admit(_: Admission, on_leader: Any, data: object, settings: object, trial: Any, **__: object) -> None:
        # Around the trainer's own division of the loss, the mode would change the graph that weights a batch's halves.
        with (
            mock.patch.object(model, "forward", widen(model.forward)),
            mock.patch.object(torch.autograd, "backward", widen(torch.autograd.backward)),
        ):
            results.append(use(StepProof(on_leader, trial, BATCH)))
        raise InterruptedError

    model, collate = load(kind, variant)
    variables = {"_GRADIENTMAIL_HALVINGS": "training" if variant.is_halved else ""}
    with tempfile.TemporaryDirectory() as folder, mock.patch.dict("os.environ", variables):
        options: dict[str, Any] = {"use_cpu": True, "report_to": [], "remove_unused_columns": False}
        is_mixed = variant.precision == "mixed"
        args = transformers.TrainingArguments(folder, per_device_train_batch_size=BATCH, bf16=is_mixed, **options)
        rows: Any = list(range(len(QUESTIONS)))
        trainer = Script(model, args, collate, rows, callbacks=[GradientMailCallback(f"{folder}/run", callbacks=[])])
        trainer.variant = variant
        trainer.model_accepts_loss_kwargs = False
        try:
            with mock.patch.object(Admission, "open", admit):
                trainer.train()
        except InterruptedError:
            trainer.accelerator.state._reset_state(reset_partial_state=True)  # it remembers the precision
    return results[0]


def compare(kind: str, variant: Variant, first: StepResult) -> Gap | None:
    """Return the gap that a machine with this variant finds to the first machine's result."""

    def measure(proof: StepProof) -> Gap | None:
        own = proof.measure()
        return None if own is None else proof.compare(own, first)

    return with_proof(kind, variant, measure)


def main() -> None:
    """Print a table of Markdown for the models that the command names, or for all."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("models", nargs="*", default=list(MODELS), metavar="MODEL", help=", ".join(MODELS))
    logging.disable(logging.WARNING)
    print("| model | first machine | second machine | gap | tolerance | result |\n|---|---|---|--:|--:|---|")
    for kind in parser.parse_args().models:
        for base in (Variant(), Variant("bf16")):
            first = with_proof(kind, base, lambda proof: (own := proof.measure()) and proof.add_noise(own))
            assert first is not None, "each of these steps can be repeated"
            for name, change in CHANGES.items():
                is_for_text = change.keys() & {"attention", "smoothing", "template"}
                if replace(base, **change) != base and not (kind == "diffusion" and is_for_text):
                    gap = compare(kind, replace(base, **change), first)
                    cells = "| | joins, not repeatable"
                    if gap is not None:
                        cells = f"{gap.size:.2%} | {gap.tolerance:.2%} | {'refused' if gap.is_real else 'joins'}"
                    print(f"| {kind} | {base.precision} | {name} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
