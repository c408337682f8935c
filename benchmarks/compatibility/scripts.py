"""Trains with scripts of other projects, alone and with a second node, and compares the held-out losses.

    python -m benchmarks.compatibility.scripts CLONES FOLDER --text FILE [--only nanogpt image] [--json FILE]

``CLONES`` is a folder with clones of ``nanoGPT``, ``pytorch-lightning`` and ``transformers``. The scripts are copied to
``FOLDER`` with the lines that join a run, and trained with small models on ``FILE``, a text of at least 2 MB. The image
classifier trains on scikit-learn's digits, enlarged to the size of MNIST's.

``gain`` is how much of the advantage of twice the steps the second node brings: 1 means that it is worth as much.
"""

import argparse
import json
import os
import pickle
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from sklearn.datasets import load_digits

VOCABULARY = 1500
WORDS = 350_000
STEPS_PER_EPOCH = 325  # of Lightning's language models, with so many words


@dataclass(frozen=True)
class Script:
    """``join`` are the script's lines that change for a run. ``loss`` finds the held-out losses in its output.

    In ``shorten`` and ``arguments``, ``{epochs}`` is 1 or 2, ``{steps}`` follows from it, and ``{run}`` is the mailbox.
    """

    path: str
    loss: str
    steps: int = 300
    join: Mapping[str, str] | None = None
    join_arguments: str = ""
    shorten: Mapping[str, str] | None = None
    arguments: str = ""


SESSION = "from gradientmail_core import Session\n"
SMALL_TRANSFORMER = {"Transformer(vocab_size": "Transformer(ninp=64, nhid=64, nlayers=1, vocab_size"}
SCRIPTS = {
    "nanogpt": Script(
        "nanoGPT/train.py",
        r"val loss ([\d.]+)",
        join={
            "from model import GPTConfig, GPT\n": "from model import GPTConfig, GPT\n" + SESSION,
            "running_mfu = -1.0\nwhile": "Session(model, mailbox='{run}', min_nodes=2).attach(optimizer)\n"
            "running_mfu = -1.0\nwhile",
        },
        arguments="config/train_shakespeare_char.py --device=cpu --compile=False --dataset={folder}/characters "
        "--block_size=64 --n_layer=4 --n_head=4 --n_embd=128 --batch_size=12 --dropout=0.0 --warmup_iters=30 "
        "--max_iters={steps} --lr_decay_iters={steps} --eval_interval={steps} --eval_iters=50 --out_dir={out}",
    ),
    "run_clm": Script(
        "transformers/examples/pytorch/language-modeling/run_clm.py",
        r"eval_loss\s+=\s+([\d.]+)",
        join={
            "import transformers\n": "import transformers\nfrom gradientmail_hf import GradientMailCallback\n",
            "        data_collator=default_data_collator,\n": "        data_collator=default_data_collator,\n"
            "        callbacks=[GradientMailCallback('{run}', min_nodes=2)],\n",
        },
        # The accuracy would need a download.
        shorten={"import evaluate\n": "", "metric = evaluate.load(": "# ", "compute_metrics=compute_metrics": "# "},
        arguments="--model_type gpt2 --tokenizer_name {folder}/tokenizer --config_overrides "
        "n_embd=64,n_layer=2,n_head=4,n_positions=32,vocab_size=1000,bos_token_id=0,eos_token_id=0 "
        "--train_file {folder}/train.txt --validation_file {folder}/validation.txt --block_size 32 "
        "--do_train --do_eval "
        "--per_device_train_batch_size 8 --learning_rate 1e-3 --max_steps {steps} --save_strategy no --report_to none "
        "--use_cpu --output_dir {out}",
    ),
    "transformer": Script(
        "pytorch-lightning/examples/pytorch/basics/transformer.py",
        r"test_loss\D+([\d.]+)",
        steps=STEPS_PER_EPOCH,
        join={
            "import lightning as L\n": "import lightning as L\nfrom gradientmail_lightning import "
            "GradientMailStrategy\n",
            "L.Trainer(": "L.Trainer(strategy=GradientMailStrategy('{run}', min_nodes=2), ",
        },
        shorten={"max_epochs=20": "max_epochs={epochs}, default_root_dir='{out}'", **SMALL_TRANSFORMER},
    ),
    "image": Script(
        "pytorch-lightning/examples/pytorch/basics/backbone_image_classifier.py",
        r"test_loss\D+([\d.]+)",
        steps=600,
        # The digits are tensors already, so torchvision isn't needed.
        shorten={f"={train}, download=True, transform=transforms.ToTensor()": f"={train}" for train in (True, False)},
        arguments="--trainer.accelerator=cpu --trainer.max_epochs=1 --trainer.max_steps={steps} "
        "--trainer.default_root_dir={out}",
        join_arguments="--trainer.strategy=gradientmail_lightning.GradientMailStrategy "
        "--trainer.strategy.init_args.mailbox={run} --trainer.strategy.init_args.min_nodes=2",
    ),
    "fabric": Script(
        "pytorch-lightning/examples/fabric/language_model/train.py",
        r"val loss ([\d.]+)",
        steps=STEPS_PER_EPOCH,
        join={
            "import lightning as L\n": "import lightning as L\n" + SESSION,
            "    train_dataloader, val_dataloader = fabric.setup": "    Session(model, mailbox='{run}', min_nodes=2)"
            ".attach(optimizer)\n    train_dataloader, val_dataloader = fabric.setup",
        },
        shorten={"max_epochs=20": "max_epochs={epochs}", **SMALL_TRANSFORMER},
    ),
}


def replace_all(text: str, changes: Mapping[str, str], **values: object) -> str:
    """Return ``text`` with each of ``changes``. Raises :class:`ValueError` if it isn't the expected version."""
    for old, new in changes.items():
        if text.count(old) != 1:
            raise ValueError(f"The script has {text.count(old)} times: {old!r}")
        text = text.replace(old, new.format(**values))
    return text


def write_command(script: Script, clones: Path, folder: Path, name: str, *, epochs: int, in_run: bool) -> list[str]:
    """Write a copy of ``script`` to ``folder``, and return the command that starts it."""
    out = folder / "runs" / name  # the image classifier looks for its data two folders above its own
    out.mkdir(parents=True)
    values = {"epochs": epochs, "steps": epochs * script.steps, "folder": folder, "out": out, "run": out.parent / "run"}
    text = replace_all((clones / script.path).read_text(), script.shorten or {}, **values)
    if in_run:
        text = replace_all(text, script.join or {}, **values)
    (out / "script.py").write_text(text)
    arguments = f"{script.arguments} {script.join_arguments if in_run else ''}"
    return [sys.executable, str(out / "script.py"), *arguments.format(**values).split()]


def start(command: Sequence[str], script: Script, clones: Path, folder: Path) -> subprocess.Popen[str]:
    """Start a training where the script expects its own files and its data."""
    source = (clones / script.path).parent
    environment = {
        **os.environ,
        "PYTHONPATH": f"{source}:{os.environ.get('PYTHONPATH', '')}",
        "OMP_NUM_THREADS": "1",
        "PL_USE_MOCKED_MNIST": "1",
        "HF_HUB_OFFLINE": "1",
    }
    place = source if (source / "configurator.py").exists() else folder
    with (Path(command[1]).parent / "log").open("w") as log:
        return subprocess.Popen(command, cwd=place, env=environment, stdout=log, stderr=log, text=True)


def read_loss(script: Script, log: Path) -> float:
    """Return the last held-out loss that the script printed."""
    return float(re.findall(script.loss, log.read_text())[-1])


def compute_gain(alone: float, longer: float, together: float) -> float:
    """Return which part of the advantage of twice the steps two nodes have."""
    return (alone - together) / (alone - longer)


def measure(name: str, clones: Path, folder: Path) -> dict[str, object]:
    """Train four times: two nodes together, one alone, and one alone with twice the steps."""
    script, folder = SCRIPTS[name], folder / name
    losses: dict[str, float] = {}
    for group in (("a", "b"), ("alone", "longer")):
        running = {
            training: start(
                write_command(
                    script, clones, folder, training, epochs=1 + (training == "longer"), in_run=group == ("a", "b")
                ),
                script,
                clones,
                folder,
            )
            for training in group
        }
        for training, process in running.items():
            if process.wait():
                raise RuntimeError(f"{name} failed: see {folder / 'runs' / training / 'log'}")
            losses[training] = read_loss(script, folder / "runs" / training / "log")
    losses["together"] = (losses.pop("a") + losses.pop("b")) / 2
    gain = compute_gain(losses["alone"], losses["longer"], losses["together"])
    return {"script": name, "path": script.path, "steps": script.steps, **losses, "gain": round(gain, 2)}


def update_results(path: Path, result: Mapping[str, object]) -> None:
    """Write ``result`` to a file, in place of an earlier one of the same script."""
    earlier = json.loads(path.read_text())["scripts"] if path.exists() else []
    results = {row["script"]: row for row in (*earlier, result)}
    path.write_text(json.dumps({"scripts": [results[name] for name in SCRIPTS if name in results]}, indent=2) + "\n")


# -- data --------------------------------------------------------------------------------------------------


def write_characters(text: str, folder: Path) -> None:
    """Write nanoGPT's files. Every tenth block of 10,000 characters is held out."""
    folder.mkdir(parents=True)
    characters = sorted(set(text))
    numbers = {character: number for number, character in enumerate(characters)}
    data = np.array([numbers[character] for character in text], np.uint16)
    is_held_out = np.arange(len(data)) // 10_000 % 10 == 9
    data[~is_held_out].tofile(folder / "train.bin")
    data[is_held_out].tofile(folder / "val.bin")
    (folder / "meta.pkl").write_bytes(pickle.dumps({"vocab_size": len(characters)}))


def write_words(text: str, path: Path) -> None:
    """Write the text of Lightning's data set."""
    words = text.lower().split()[:WORDS]
    common = {word for word, _ in Counter(words).most_common(VOCABULARY)}
    path.parent.mkdir(parents=True)
    known = [word if word in common else "<unk>" for word in words]
    path.write_text("\n".join(" ".join(known[start : start + 20]) for start in range(0, len(known), 20)))


def write_lines(text: str, folder: Path) -> None:
    """Write the files of run_clm.py, with a tokenizer for them."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
    from transformers import PreTrainedTokenizerFast

    folder.mkdir(parents=True)
    (folder / "train.txt").write_text(text[:1_500_000])
    (folder / "validation.txt").write_text(text[-60_000:])
    pairs = Tokenizer(models.BPE())
    pairs.pre_tokenizer, pairs.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    pairs.train(
        [str(folder / "train.txt")],
        trainers.BpeTrainer(vocab_size=1000, special_tokens=["</s>"], initial_alphabet=alphabet, show_progress=False),
    )
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=pairs, eos_token="</s>")  # type: ignore[no-untyped-call]
    tokenizer.save_pretrained(folder / "tokenizer")


def write_digits(folder: Path) -> None:
    """Write files like MNIST's: each image is one of scikit-learn's digits, moved and with noise.

    Images for testing show other digits than those for training.
    """
    folder.mkdir(parents=True)
    data, random = load_digits(), torch.Generator().manual_seed(0)
    small = torch.tensor(data.images / 16, dtype=torch.float32)[:, None]
    images = torch.nn.functional.interpolate(small, size=20, mode="bilinear")[:, 0]
    for name, first, last, count in (("training", 0, 1300, 60_000), ("test", 1300, len(images), 4_000)):
        chosen = torch.randint(first, last, (count,), generator=random)
        moved = 0.2 * torch.randn(count, 28, 28, generator=random)
        for image, number, (top, left) in zip(
            moved, chosen, torch.randint(0, 9, (count, 2), generator=random).tolist(), strict=True
        ):
            image[top : top + 20, left : left + 20] += images[number]
        torch.save((moved.clamp(0, 1), torch.tensor(data.target)[chosen]), folder / f"{name}.pt")


def write_data(name: str, text: str, folder: Path) -> None:
    """Write what the script ``name`` reads."""
    match name:
        case "nanogpt":
            write_characters(text, folder / "characters")
        case "run_clm":
            write_lines(text, folder)
        case "image":
            write_digits(folder / "Datasets" / "MNIST" / "complete")
        case _:
            write_words(text, folder / "data" / "wikitext-2.txt")


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure the scripts one after the other, and print their losses and gains."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("clones", type=Path)
    parser.add_argument("folder", type=Path, help="a new folder for data and results")
    parser.add_argument("--text", type=Path, required=True)
    parser.add_argument("--only", nargs="+", choices=SCRIPTS, default=list(SCRIPTS))
    parser.add_argument("--json", type=Path, help="a file with results, which are replaced")
    options = parser.parse_args(arguments)
    text = re.sub(r"[^\x20-\x7e\n]", " ", options.text.read_text("utf-8", "replace"))
    for name in options.only:
        write_data(name, text, options.folder.resolve() / name)
        result = measure(name, options.clones.resolve(), options.folder.resolve())
        print(result, flush=True)
        if options.json:
            update_results(options.json, result)


if __name__ == "__main__":
    main()
