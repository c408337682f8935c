"""The benchmark's tasks: small pretrained models, whole or cut to a few layers, and tiny ones from scratch."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final, Literal, TypeAlias

Kind: TypeAlias = Literal[
    "write intents",
    "prefer intents",
    "classify intents",
    "solve problems",
    "classify images",
    "name topics",
    "draw digits",
    "classify gray images",
    "write letters",
    "translate to intents",
    "rate questions",
    "reward intents",
    "embed questions",
    "draw points",
    "write questions",
    "fill gaps",
    "tag words",
    "list topics",
    "imitate embeddings",
    "encode images",
]
Optimizer: TypeAlias = Literal["adamw", "prodigy", "prodigy as in diffusers", "sgd", "lion", "two adams"]
Decay: TypeAlias = Literal["linear", "cosine", "exponential", "none"]
Half: TypeAlias = Literal["tuning", "judging", "unseen"]


@dataclass(frozen=True, slots=True)
class Task:
    """A model, and the recipe by which it is trained.

    Attributes:
        model: Its name on the Hugging Face Hub, or for gray images in ``scratch.CLASSIFIERS``.
        layers: How many of the model's layers are kept. With 0, it keeps all layers, and every token that occurs.
        batch: The samples in a step.
        rate: The learning rate that such recipes usually have.
        samples: If not 0, the job has only this number of samples, and repeats them in epochs.
        classes: If not 0, a classifier learns only this number of the intents.
        half: What the task is used for. With None, ``halves.py`` decides.
        confirms: Whether the task was kept out of the choice of the library's rules.
        is_bf16: Whether weights, gradients and the optimizer's state are in bf16, without a copy in fp32.
        has_long_steps: Whether a step takes ten seconds, as with much gradient accumulation.
        warmup: The share of the steps in which the learning rate rises.
        decay: How the learning rate falls after the warmup.
        clips: Whether the gradient's norm is limited to 1.
        average_decay: If not 0, the result is a moving average of the weights.
        cpu_seconds: The processor time of a step, and of one node's part in a merge, for estimates.
    """

    name: str
    title: str
    kind: Kind
    model: str
    layers: int
    batch: int
    rate: float
    is_lora: bool = False
    samples: int = 0
    confirms: bool = False
    is_bf16: bool = False
    has_long_steps: bool = False
    warmup: float = 0.1
    decay: Decay = "linear"
    clips: bool = True
    average_decay: float = 0.0
    optimizer: Optimizer = "adamw"
    classes: int = 0
    half: Half | None = None
    cpu_seconds: tuple[float, float] = (0.05, 0.05)

    @property
    def is_whole(self) -> bool:
        return not self.layers

    @property
    def step_seconds(self) -> float:
        """The seconds of a step in the real job on a GPU that this task stands for."""
        return 10.0 if self.has_long_steps else 4.0 if self.is_lora else 1.0

    @property
    def parameters(self) -> int:
        """The number of trained parameters in the real job that this task stands for."""
        return 20_000_000 if self.is_lora else 125_000_000

    @property
    def has_untrained_text(self) -> bool:
        return not self.kind.startswith("classify") and self.kind != "write questions"


PYTHIA = "EleutherAI/pythia-14m"
GPT2 = "distilbert/distilgpt2"
SMOL = "HuggingFaceTB/SmolLM2-135M-Instruct"
BERT = "google/bert_uncased_L-2_H-128_A-2"
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
T5: Final = "google-t5/t5-small"
RESNET: Final = "microsoft/resnet-18"

# Recipes use 2e-4 for LoRA, 2e-5 for whole causal models, and up to 1e-4 for small encoders and image models.
TASKS: Final[Mapping[str, Task]] = {
    task.name: task
    for task in (
        Task("sft", "Pythia, LoRA SFT", "write intents", PYTHIA, 6, 4, 2e-4, is_lora=True),
        Task("gpt2", "DistilGPT2, LoRA SFT", "write intents", GPT2, 2, 4, 2e-4, is_lora=True),
        Task("encoder", "BERT-Tiny, full", "classify intents", BERT, 2, 8, 1e-4),
        Task("causal", "Pythia, full", "solve problems", PYTHIA, 6, 1, 2e-5),
        Task("epochs", "SmolLM2, LoRA SFT, 6 epochs", "write intents", SMOL, 2, 4, 2e-4, True, 200, confirms=True),
        Task("dpo", "Pythia, LoRA DPO", "prefer intents", PYTHIA, 6, 2, 2e-4, is_lora=True, confirms=True),
        Task("minilm", "MiniLM, full", "classify intents", MINILM, 1, 8, 1e-4, confirms=True),
        Task("images", "ResNet-18, full", "classify images", RESNET, 2, 16, 1e-4, confirms=True),
        # These end near convergence, where a longer step no longer wins by itself.
        Task("whole-lora", "Pythia, LoRA SFT", "solve problems", PYTHIA, 0, 1, 2e-4,
             is_lora=True, cpu_seconds=(0.08, 0.05)),
        Task("whole-constant", "Pythia, LoRA SFT, no decay", "solve problems", PYTHIA, 0, 1, 8e-4,
             is_lora=True, decay="none", cpu_seconds=(0.08, 0.05)),
        Task("whole-long", "BERT-Tiny, full, 28 hours", "classify intents", BERT, 0, 4, 1e-4,
             has_long_steps=True, cpu_seconds=(0.027, 0.06)),
        Task("whole-encoder", "BERT-Tiny, full, 4 epochs", "classify intents", BERT, 0, 32, 5e-4,
             cpu_seconds=(0.06, 0.06)),
        Task("whole-causal", "Pythia, full, 3 epochs", "solve problems", PYTHIA, 0, 2, 1e-4,
             samples=200, cpu_seconds=(0.19, 0.15)),
        Task("whole-smol", "SmolLM2, LoRA SFT", "write intents", SMOL, 0, 1, 2e-4,
             is_lora=True, cpu_seconds=(0.9, 0.2)),
        Task("whole-dpo", "Pythia, LoRA DPO", "prefer intents", PYTHIA, 0, 2, 2e-4,
             is_lora=True, confirms=True, cpu_seconds=(0.13, 0.05)),
        Task("whole-minilm", "MiniLM, full", "classify intents", MINILM, 0, 16, 3e-4,
             confirms=True, cpu_seconds=(0.34, 0.35)),
        Task("whole-bf16", "Pythia, full, bf16", "write intents", PYTHIA, 0, 4, 2e-4,
             confirms=True, is_bf16=True, cpu_seconds=(0.17, 0.1)),
        # GRPO's recipes have much lower rates than those for SFT. Diffusers keeps its rate constant.
        Task("whole-grpo-lora", "Pythia, LoRA GRPO", "name topics", PYTHIA, 0, 4, 1e-4, is_lora=True, confirms=True),
        Task("whole-grpo", "Pythia, full GRPO", "name topics", PYTHIA, 0, 4, 1e-5, confirms=True),
        Task("whole-diffusion", "Diffusion, LoRA, moving average", "draw digits", "", 0, 4, 4e-4,
             is_lora=True, confirms=True, decay="none", average_decay=0.99, cpu_seconds=(0.005, 0.01)),
        Task("whole-prodigy", "Diffusion, LoRA, diffusers' Prodigy", "draw digits", "", 0, 4, 1.0,
             is_lora=True, decay="none", optimizer="prodigy as in diffusers", cpu_seconds=(0.008, 0.01)),
        Task("whole-plain-prodigy", "Diffusion, LoRA, Prodigy", "draw digits", "", 0, 4, 1.0,
             is_lora=True, optimizer="prodigy", cpu_seconds=(0.008, 0.01)),
        Task("whole-text-prodigy", "Pythia, LoRA on intents, Prodigy", "write intents", PYTHIA, 0, 4, 1.0,
             is_lora=True, optimizer="prodigy"),
        # These have the batches, schedules and optimizers of other common recipes.
        Task("whole-batches", "Pythia, LoRA on intents, no warmup", "write intents", PYTHIA, 0, 16, 1e-3,
             is_lora=True, confirms=True, warmup=0.0, cpu_seconds=(0.2, 0.05)),
        Task("whole-t5", "T5, LoRA", "translate to intents", T5, 0, 8, 1e-3,
             is_lora=True, confirms=True, warmup=0.0, cpu_seconds=(0.5, 0.15)),
        Task("whole-lion", "BERT-Tiny, full, Lion", "classify intents", BERT, 0, 32, 2e-4,
             confirms=True, decay="cosine", optimizer="lion", cpu_seconds=(0.06, 0.06)),
        Task("whole-sgd", "BERT-Tiny, full, SGD", "classify intents", BERT, 0, 32, 0.05,
             confirms=True, decay="cosine", optimizer="sgd", cpu_seconds=(0.06, 0.06)),
        Task("scratch-resnet", "ResNet from scratch, SGD", "classify gray images", "resnet", 0, 64, 0.1,
             warmup=0.0, decay="cosine", clips=False, optimizer="sgd", cpu_seconds=(0.023, 0.07)),
        Task("scratch-letters", "Transformer from scratch", "write letters", "", 0, 16, 1e-2,
             warmup=0.05, decay="cosine", cpu_seconds=(0.023, 0.07)),
        # Two machines have harmed jobs like these. Each has a relative, so that a mend of one is judged on another.
        Task("scratch-cnn", "CNN from scratch, SGD", "classify gray images", "cnn", 0, 64, 0.05,
             warmup=0.0, decay="cosine", clips=False, optimizer="sgd", cpu_seconds=(0.02, 0.1)),
        Task("scratch-deep-cnn", "Deeper CNN from scratch, SGD", "classify gray images", "deep cnn", 0, 32, 0.03,
             confirms=True, warmup=0.05, clips=False, optimizer="sgd", cpu_seconds=(0.023, 0.1)),
        Task("whole-regression", "BERT-Tiny, full, regression", "rate questions", BERT, 0, 32, 1e-4,
             cpu_seconds=(0.045, 0.15)),
        Task("whole-minilm-regression", "MiniLM, full, regression", "rate questions", MINILM, 0, 8, 5e-5,
             confirms=True, cpu_seconds=(0.2, 0.35)),
        # These compare texts, or have the usual length of a whole fine-tune.
        Task("whole-reward", "BERT-Tiny, full, reward model", "reward intents", BERT, 0, 16, 3e-4,
             confirms=True, cpu_seconds=(0.06, 0.15)),
        Task("whole-embeddings", "BERT-Tiny, full, embeddings", "embed questions", BERT, 0, 32, 2e-4,
             confirms=True, cpu_seconds=(0.075, 0.15)),
        Task("whole-intents", "Pythia, full on intents", "write intents", PYTHIA, 0, 8, 1e-4,
             confirms=True, cpu_seconds=(0.08, 0.26)),
        Task("whole-unclipped", "BERT-Tiny, full, no decay or clipping", "classify intents", BERT, 0, 32, 5e-4,
             confirms=True, decay="none", clips=False, cpu_seconds=(0.045, 0.15)),
        # These are over after a few merges. The first is the kind of job that two machines have harmed most.
        Task("short-t5", "T5, full, high rate", "translate to intents", T5, 0, 1, 1e-3,
             warmup=0.0, cpu_seconds=(0.45, 3.0)),
        Task("short-causal", "Pythia, full, high rate", "write intents", PYTHIA, 0, 4, 3e-4,
             confirms=True, warmup=0.0, cpu_seconds=(0.1, 0.26)),
        Task("short-lora", "Pythia, LoRA SFT, larger batch", "solve problems", PYTHIA, 0, 4, 2e-4,
             is_lora=True, confirms=True, cpu_seconds=(0.3, 0.07)),
        Task("short-lora-intents", "Pythia, LoRA on intents, high rate", "write intents", PYTHIA, 0, 8, 1e-3,
             is_lora=True, confirms=True, warmup=0.0, cpu_seconds=(0.15, 0.07)),
        # Two machines have harmed these.
        Task("scratch-gan", "GAN from scratch", "draw points", "", 0, 32, 3e-3, half="tuning",
             warmup=0.0, decay="exponential", clips=False, optimizer="two adams", cpu_seconds=(0.002, 0.01)),
        Task("whole-minilm-brief", "MiniLM, full, four classes", "classify intents", MINILM, 0, 16, 1e-4, half="tuning",
             classes=4, warmup=0.0, cpu_seconds=(0.2, 0.35)),
        # No rule may be fitted to these, and none of them may change because of a result on several machines.
        *(replace(task, half="unseen", confirms=True) for task in (
            Task("unseen-gaps", "BERT-Tiny, full, masked words", "fill gaps", BERT, 0, 8, 2e-4, warmup=0.06),
            Task("unseen-tags", "BERT-Tiny, full, tagging", "tag words", BERT, 0, 16, 1e-4, warmup=0.0),
            Task("unseen-topics", "BERT-Tiny, full, several labels", "list topics", BERT, 0, 16, 1e-3, warmup=0.06),
            Task("unseen-student", "BERT-Tiny, full, distillation", "imitate embeddings", BERT, 0, 16, 5e-4,
                 decay="cosine"),
            Task("unseen-resnet", "ResNet-18, full", "classify images", RESNET, 0, 16, 3e-4,
                 warmup=0.05, decay="cosine", clips=False),
            Task("unseen-head", "MiniLM, LoRA with a new head", "classify intents", MINILM, 0, 16, 2e-3,
                 is_lora=True, warmup=0.0),
            Task("unseen-gpt2", "DistilGPT2, LoRA on questions", "write questions", GPT2, 0, 4, 5e-4,
                 is_lora=True, warmup=0.0),
            Task("unseen-questions", "Pythia, LoRA on questions", "write questions", PYTHIA, 0, 4, 3e-4,
                 is_lora=True, warmup=0.03, decay="cosine"),
            Task("unseen-vae", "VAE from scratch", "encode images", "", 0, 64, 1e-3,
                 warmup=0.0, decay="none", clips=False),
            Task("unseen-lstm", "LSTM from scratch", "write letters", "lstm", 0, 16, 5e-3, warmup=0.0),
        )),
    )
}  # fmt: skip
