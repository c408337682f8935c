"""A machine that trains with GRPO, and a stand-in for vLLM: ``python -m tests.hf.grpo_node FOLDER NAME SETTINGS``."""

import json
import sys
import time
from pathlib import Path
from unittest.mock import Mock

from datasets import Dataset
from transformers import TrainerCallback
from trl import GRPOConfig, GRPOTrainer

from examples.hf_grpo import letter_tokenizer
from gradientmail_hf import GradientMailCallback
from tests.hf.test_trl import QUIET, llama


def train(folder, name, nodes=1, until=0, **settings):
    tokenizer = letter_tokenizer()
    model, seen = llama(vocab_size=len(tokenizer)), {"generated": [], "trained": [], "is_fresh": [], "merged": []}
    vllm, known = Mock(), {}

    def read():
        return model.lm_head.weight.tolist()

    def generate(prompts, **_):
        seen["is_fresh"].append(known["loaded"] == read())
        known.pop("stepped", None)
        return prompts, [[2 + row % 2] for row in range(len(prompts))], [[[-1.0]]] * len(prompts), None, None

    def reward(prompts, completions, **_):
        seen["generated"] += prompts * model.training
        return [float(one == "a") for one in completions]

    class Trainer(GRPOTrainer):
        def compute_loss(self, model, inputs, **options):
            if model.training:
                seen["trained"] += inputs["prompt_ids"][:, 0].tolist()
                seen["merged"].append(known.get("stepped", read()) != read())
                time.sleep(0.1 * (nodes > 1))
            return super().compute_loss(model, inputs, **options)

        def create_optimizer(self, *args):
            super().create_optimizer(*args).register_step_post_hook(lambda *_: known.update(stepped=read()))
            return self.optimizer

    class Leave(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= state.global_step == until

    settings = QUIET | {"max_steps": 8, "logging_strategy": "steps", "logging_steps": 2} | settings
    args = GRPOConfig(f"{folder}/{name}", per_device_train_batch_size=2, num_generations=2, **settings)
    data = Dataset.from_dict({"prompt": [*"abcdefghijklmnopqrstuvwx"]})
    shared = [GradientMailCallback(f"{folder}/run", node=name, split_work=True, min_nodes=nodes)] if nodes else []
    trainer = Trainer(
        model, reward, args, data, data.select([0]), tokenizer, callbacks=shared + [Leave()] * bool(until)
    )
    vllm.generate, vllm.sync_weights = generate, lambda: known.update(loaded=read())
    trainer.use_vllm, trainer.vllm_generation, trainer._last_loaded_step = True, vllm, -1
    trainer.train()
    assert not args.ignore_data_skip
    return seen | {"weights": read()}


if __name__ == "__main__":
    folder, name, settings = sys.argv[1:]
    Path(folder, f"{name}.json").write_text(json.dumps(train(folder, name, **json.loads(settings))))
