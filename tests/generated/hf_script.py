"""A generated script for the Hugging Face ``Trainer``."""

import copy
import os

from torch.utils.data import default_collate
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

from tests.device import IS_CPU
from tests.generated.script import EPOCH_STEPS, NEVER_BETTER
from tests.generated.torch_parts import Net, OwnCode, make_data, make_optimizer, make_rows, save


def train(script, out, seed):
    model, features = Net(script, seed), {*script.features}
    own = OwnCode(script, model, out)

    class OnStep(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            own.end_step(state.global_step)

    class KeepBest(TrainerCallback):
        def on_evaluate(self, args, state, control, metrics, **_):
            own.take_score(metrics.get("eval_loss", own.lowest))

    class ScoreTrainingSet(TrainerCallback):
        def on_epoch_end(self, args, state, control, **_):
            before = copy.copy(control)
            trainer.evaluate(make_rows(8, seed), metric_key_prefix="train")
            return before

    class ScoreWithoutTrainer(TrainerCallback):
        def on_epoch_end(self, args, state, control, **_):
            batch = {name: values.to(args.device) for name, values in default_collate(make_rows(8)).items()}
            loss = model(**batch)["loss"].item()
            trainer.callback_handler.on_evaluate(args, state, control, metrics={"eval_loss": loss})

    strategies = {0: "no", EPOCH_STEPS: "steps" if script.data == "stream" else "epoch"}
    saves = script.evaluate if "best" in features else script.save
    args = TrainingArguments(
        out,
        num_train_epochs=script.epochs,
        max_steps=script.steps if script.data == "stream" else -1,
        per_device_train_batch_size=script.batch_size,
        gradient_accumulation_steps=script.accumulate,
        dataloader_drop_last=script.drop_last,
        per_device_eval_batch_size=4 if script.drop_last else 8,
        eval_strategy=strategies.get(script.evaluate, "steps"),
        eval_steps=script.evaluate,
        eval_on_start="evaluate_first" in features,
        save_strategy=strategies.get(saves, "steps"),
        save_steps=saves,
        save_total_limit=2 if "limit" in features else None,
        load_best_model_at_end="best" in features,
        metric_for_best_model="loss" if features & {"best", "stop"} or script.schedule == "plateau" else None,
        accelerator_config={"dispatch_batches": False},
        use_cpu=IS_CPU,
        disable_tqdm=True,
    )
    callbacks = {
        OnStep(): own.STEP_FEATURES,
        KeepBest(): {"own_best", "own_score"},
        ScoreWithoutTrainer(): {"own_score"},
        ScoreTrainingSet(): {"own_evaluation"},
        EarlyStoppingCallback(3, NEVER_BETTER): {"stop"},
    }
    trainer = Trainer(
        model,
        args,
        train_dataset=make_data(script, seed),
        eval_dataset=make_rows(8),
        optimizers=make_optimizer(script, model),
        callbacks=[one for one, names in callbacks.items() if names & features],
    )
    trainer.train(get_last_checkpoint(out) if "resume" in features and os.path.isdir(out) else None)
    save(model, f"{out}/final.pt")
