"""Loads the model and the data of each task."""

import copy
import functools
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence

from benchmarks.finetune import data, diffusion, encoders, gan, grpo, scratch, unseen
from benchmarks.finetune.job import (
    HELD_OUT_CLASSES,
    IGNORED,
    QUESTION_TOKENS,
    RARE,
    Batch,
    Job,
    Sample,
    collate_text,
    cut_vocabulary,
    make_batches,
    split_intents,
)
from benchmarks.finetune.tasks import Kind, Task

PROBLEM_TOKENS = 128
WHOLE_PROBLEM_TOKENS: Final = 140
IMAGE_SIDE = 32
NOISE_DRAWS = 10
HELD_OUT_TEXTS = 384
HELD_OUT_PROBLEMS = 96
UNTRAINED_TEXTS = 128
HELD_OUT_LINES: Final = 2048
LABEL_NOISE: Final = 0.6
"""The standard deviation of the noise in a regression's labels. That of their true values is 1."""


def flatten(tensors: Iterable[Tensor]) -> Tensor:
    return torch.cat([tensor.detach().ravel() for tensor in tensors]).float()


def measure_distance(job: Job, seed: int, folder: Path | None) -> float:
    """Return how far the trained parameters are from those that :func:`load_job` gave."""
    return round(float(torch.dist(flatten(job.trained), flatten(_load_once(job.task, seed, folder).trained))), 3)


def load_job(task: Task, seed: int, folder: Path | None) -> Job:
    """Return the task's job, without dropout. The seed decides the weights that aren't pretrained."""
    job = _load_once(task, seed, folder)
    # All copies of the model share the frozen parameters.
    frozen = {id(parameter): parameter for parameter in job.model.parameters() if not parameter.requires_grad}
    return replace(job, model=copy.deepcopy(job.model, frozen))


@functools.lru_cache(maxsize=3)
def _load_once(task: Task, seed: int, folder: Path | None) -> Job:
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    job = LOADERS[task.kind](task, folder)
    for module in job.model.modules():
        if isinstance(module, torch.nn.Dropout):
            module.p = 0.0
    for parameter in job.trained if task.is_bf16 else ():
        parameter.data = parameter.data.bfloat16()
    return replace(job, samples=random.Random(0).sample(job.samples, task.samples)) if task.samples else job


def _cut_layers(model: Any, count: int) -> None:
    """Cut the model to ``count`` layers. The last one is kept, because the output layer depends on it."""
    layers = next(module for module in model.modules() if isinstance(module, torch.nn.ModuleList))
    del layers[count - 1 : -1]
    model.config.num_hidden_layers = len(layers)


def _load_classifier(task: Task, folder: Path | None) -> Job:
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    train, test = split_intents(folder, HELD_OUT_CLASSES)
    intents = sorted({intent for _, intent in train})[: task.classes or None]
    train, test = ([row for row in rows if row[1] in intents] for rows in (train, test))
    tokenizer = AutoTokenizer.from_pretrained(task.model)
    texts = tokenizer([text for text, _ in train + test], truncation=True, max_length=QUESTION_TOKENS)["input_ids"]
    layers: dict[str, Any] = {} if task.is_whole else {"num_hidden_layers": task.layers}
    model = AutoModelForSequenceClassification.from_pretrained(task.model, num_labels=len(intents), **layers)
    renumber = cut_vocabulary(task, model, texts)
    samples = [
        {"input_ids": renumber(text), "labels": intents.index(intent)}
        for text, (_, intent) in zip(texts, train + test, strict=True)
    ]
    if task.is_lora:
        model = get_peft_model(model, LoraConfig(r=16, lora_alpha=32, task_type="SEQ_CLS"))
    return Job(task, model, samples[: len(train)], make_batches(samples[len(train) :], collate_text), collate_text)


def _load_encoder(task: Task, folder: Path | None) -> Job:
    """Return a regression, a reward model or embeddings. All seeds have the same labels and pairs."""
    from transformers import AutoModel, AutoModelForSequenceClassification, AutoTokenizer

    train, test = split_intents(folder, HELD_OUT_CLASSES)
    intents = sorted({intent for _, intent in train})
    tokenizer = AutoTokenizer.from_pretrained(task.model)
    texts = tokenizer([text for text, _ in train + test], truncation=True, max_length=QUESTION_TOKENS)["input_ids"]
    names = {intent: tokenizer.encode(intent.replace("_", " "))[1:] for intent in intents}  # without [CLS]
    if task.kind == "embed questions":
        model = AutoModel.from_pretrained(task.model, add_pooling_layer=False)
    else:
        model = AutoModelForSequenceClassification.from_pretrained(task.model, num_labels=1)
    renumber = cut_vocabulary(task, model, [*texts, *names.values()])
    questions = [(renumber(text), intent) for text, (_, intent) in zip(texts, train + test, strict=True)]
    draws = random.Random(0)
    values = {intent: draws.gauss(0, 1) for intent in intents}

    def make_samples(rows: Sequence[tuple[list[int], str]]) -> list[Sample]:
        if task.kind == "rate questions":
            return [{"input_ids": text, "labels": draws.gauss(values[intent], LABEL_NOISE)} for text, intent in rows]
        if task.kind == "reward intents":
            wrong = (draws.choice([other for other in intents if other != intent]) for _, intent in rows)
            return [
                {"first": text + renumber(names[intent]), "second": text + renumber(names[other])}
                for (text, intent), other in zip(rows, wrong, strict=True)
            ]
        groups = ([text for text, other in rows if other == intent] for intent in intents)
        shuffled = (draws.sample(group, len(group)) for group in groups)
        pairs = [{"first": text, "second": group[place - 1]} for group in shuffled for place, text in enumerate(group)]
        return list(draws.sample(pairs, len(pairs)))  # a held-out batch needs pairs of different intents

    collate = collate_text if task.kind == "rate questions" else encoders.collate_pairs
    samples = make_samples(questions[: len(train)])
    return Job(task, model, samples, make_batches(make_samples(questions[len(train) :]), collate), collate)


def _load_language_model(task: Task, folder: Path | None) -> Job:
    """Return a job that trains answers to prompts. The questions to the bank are never trained."""
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(task.model)
    longest = WHOLE_PROBLEM_TOKENS if task.is_whole else PROBLEM_TOKENS
    cue_text = "\nKeywords:" if task.kind == "name topics" else "\nAnswer:"

    def encode(rows: Sequence[tuple[str, str]], longest_question: int) -> list[tuple[list[int], list[int]]]:
        questions = tokenizer([question for question, _ in rows])["input_ids"]
        cue = tokenizer.encode(cue_text)
        answers = tokenizer([f" {answer.replace('_', ' ')}{tokenizer.eos_token}" for _, answer in rows])["input_ids"]
        pairs = zip((question[:longest_question] + cue for question in questions), answers, strict=True)
        return [(prompt, answer) for prompt, answer in pairs if len(prompt + answer) <= longest]

    intents = split_intents(folder, HELD_OUT_TEXTS)
    if task.kind == "solve problems":
        train = encode(data.read_problems(folder, "train"), longest)
        test = encode(data.read_problems(folder, "test"), longest)[:HELD_OUT_PROBLEMS]
    elif task.kind == "write questions":
        turned = ([(intent.replace("_", " "), text) for text, intent in rows] for rows in intents)
        train, test = ([(cue, text[:QUESTION_TOKENS]) for cue, text in encode(rows, longest)] for rows in turned)
    else:
        train, test = (encode(rows, QUESTION_TOKENS) for rows in intents)
    questions = [tokenizer.encode(text)[:QUESTION_TOKENS] for text, _ in intents[1][:UNTRAINED_TEXTS]]
    # Pythia's attention scores are huge. With them, the CPU's fused kernel can put an error of a third into gradients.
    # In bf16 it is still the better one, because it keeps the scores in fp32.
    model: Any = AutoModelForCausalLM.from_pretrained(
        task.model, dtype=torch.float32, use_cache=False, attn_implementation="sdpa" if task.is_bf16 else "eager"
    )
    if not task.is_whole:
        _cut_layers(model, task.layers)
    known = train + test if task.is_whole else train
    renumber = cut_vocabulary(task, model, [*(prompt + answer for prompt, answer in known), *questions])

    def make_samples(pairs: Iterable[tuple[list[int], list[int]]]) -> list[Sample]:
        return [
            {
                "input_ids": renumber(prompt + answer),
                "labels": [IGNORED] * len(prompt) + [IGNORED if token == RARE else token for token in renumber(answer)],
            }
            for prompt, answer in pairs
        ]

    def make_preferences(pairs: Sequence[tuple[list[int], list[int]]]) -> list[Sample]:
        answers = sorted({tuple(answer) for _, answer in pairs})
        draw = random.Random(0).choice
        wrong = (
            (prompt, list(draw([answer for answer in answers if list(answer) != right]))) for prompt, right in pairs
        )
        return [{"chosen": a, "rejected": b} for a, b in zip(make_samples(pairs), make_samples(wrong), strict=True)]

    def make_prompts(pairs: Sequence[tuple[list[int], list[int]]]) -> list[Sample]:
        return [{"input_ids": renumber(prompt), "keywords": renumber(answer[:-1])} for prompt, answer in pairs]

    if task.is_lora:
        alpha = 32 if task.is_whole else 16
        lora = LoraConfig(r=16, lora_alpha=alpha, target_modules="all-linear", task_type="CAUSAL_LM")
        model = get_peft_model(model, lora)
    make, collate = {
        "prefer intents": (make_preferences, _collate_pairs),
        "name topics": (make_prompts, grpo.collate),
    }.get(task.kind, (make_samples, collate_text))
    untrained = make_batches(make_samples(([], text) for text in questions), collate_text)
    if not task.has_untrained_text:
        untrained = []
    return Job(task, model, make(train), make_batches(make(test), collate), collate, untrained)


def _load_images(task: Task, folder: Path | None) -> Job:
    from transformers import AutoConfig, AutoModelForImageClassification

    def encode(split: data.Split) -> list[Sample]:
        images, labels = data.read_clothes(folder, split)
        return [{"image": image, "labels": int(label)} for image, label in zip(images, labels, strict=True)]

    config = AutoConfig.from_pretrained(task.model, num_labels=10)
    kept = slice(task.layers or None)
    config.depths, config.hidden_sizes = config.depths[kept], config.hidden_sizes[kept]
    model = AutoModelForImageClassification.from_pretrained(task.model, config=config, ignore_mismatched_sizes=True)
    held_out = make_batches(encode("test")[:HELD_OUT_CLASSES], _collate_images)
    return Job(task, model, encode("train"), held_out, _collate_images)


def _load_diffusion(task: Task, folder: Path | None) -> Job:
    from peft import LoraConfig, inject_adapter_in_model

    lora = LoraConfig(r=16, lora_alpha=16, target_modules="all-linear")
    model = inject_adapter_in_model(lora, copy.deepcopy(diffusion.pretrain()))
    samples = diffusion.read_digits(mirrored=True)
    collate: Callable[..., Batch] = torch.utils.data.default_collate
    return Job(
        task, model, samples[diffusion.HELD_OUT :], NOISE_DRAWS * [collate(samples[: diffusion.HELD_OUT])], collate
    )


def _load_encoder_decoder(task: Task, folder: Path | None) -> Job:
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForSeq2SeqLM, AutoTokenizer

    train, test = split_intents(folder, HELD_OUT_TEXTS)
    tokenizer = AutoTokenizer.from_pretrained(task.model)
    questions = tokenizer([text for text, _ in train + test], truncation=True, max_length=QUESTION_TOKENS)["input_ids"]
    answers = tokenizer([intent.replace("_", " ") for _, intent in train + test])["input_ids"]
    model = AutoModelForSeq2SeqLM.from_pretrained(task.model, dropout_rate=0.0, use_cache=False)
    start = [model.config.decoder_start_token_id]
    renumber = cut_vocabulary(task, model, [start, *questions, *answers])
    samples = [
        {"input_ids": renumber(text), "decoder_input_ids": renumber(start + answer[:-1]), "labels": renumber(answer)}
        for text, answer in zip(questions, answers, strict=True)
    ]
    if task.is_lora:
        model = get_peft_model(model, LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"))
    held_out = make_batches(samples[len(train) :], _collate_translations)
    return Job(task, model, samples[: len(train)], held_out, _collate_translations)


def _load_gray_images(task: Task, folder: Path | None) -> Job:
    def encode(split: data.Split) -> list[Sample]:
        images, labels = data.read_clothes(folder, split)
        pixels = torch.tensor(images)[:, None] / 127.5 - 1
        return [{"pixel_values": image, "labels": int(label)} for image, label in zip(pixels, labels, strict=True)]

    collate: Callable[..., Batch] = torch.utils.data.default_collate
    model = scratch.CLASSIFIERS[task.model]()
    return Job(task, model, encode("train"), make_batches(encode("test"), collate), collate)


def _load_letters(task: Task, folder: Path | None) -> Job:
    def encode(split: data.Split) -> list[Sample]:
        text = "\n".join(question for question, _ in data.read_problems(folder, split)).encode("ascii", "replace")
        lines = torch.tensor(list(text)).unfold(0, scratch.CONTEXT, scratch.CONTEXT)
        return [{"input_ids": line, "labels": line} for line in lines]

    collate: Callable[..., Batch] = torch.utils.data.default_collate
    held_out = make_batches(encode("test")[:HELD_OUT_LINES], collate)
    model = scratch.Recurrent() if task.model == "lstm" else scratch.Transformer()
    return Job(task, model, encode("train"), held_out, collate)


def _collate_translations(samples: Sequence[Sample]) -> Batch:
    answers = [torch.tensor(sample["decoder_input_ids"]) for sample in samples]
    return collate_text(samples) | {"decoder_input_ids": pad_sequence(answers, batch_first=True)}


def _collate_pairs(samples: Sequence[Sample]) -> Batch:
    return collate_text([sample[side] for side in ("chosen", "rejected") for sample in samples])


def _collate_images(samples: Sequence[Sample]) -> Batch:
    gray = torch.stack([torch.tensor(sample["image"]) for sample in samples])[:, None] / 127.5 - 1
    return {
        "pixel_values": functional.interpolate(gray, IMAGE_SIDE, mode="bilinear").repeat(1, 3, 1, 1),
        "labels": torch.tensor([sample["labels"] for sample in samples]),
    }


LOADERS: Final[Mapping[Kind, Callable[[Task, Path | None], Job]]] = {
    "write intents": _load_language_model,
    "prefer intents": _load_language_model,
    "solve problems": _load_language_model,
    "classify intents": _load_classifier,
    "classify images": _load_images,
    "name topics": _load_language_model,
    "draw digits": _load_diffusion,
    "classify gray images": _load_gray_images,
    "write letters": _load_letters,
    "translate to intents": _load_encoder_decoder,
    "rate questions": _load_encoder,
    "reward intents": _load_encoder,
    "embed questions": _load_encoder,
    "write questions": _load_language_model,
    "draw points": gan.load,
    **unseen.LOADERS,
}
