"""A generated plain loop with the lines of the guide.

Its stock run has those lines, too. So it checks by itself that its variables end as they would without them.
"""

import importlib
import math
import random
from pathlib import Path
from types import SimpleNamespace

from tests.generated.script import EPOCH_STEPS, NEVER_BETTER

OVERFITS_AFTER = 14
"""With "best", later scores are worse, so that the best model is from before a late machine's join."""
STOPS_FROM = 25
"""Early stopping ends the job at the first validation from this step on, when all machines have joined."""
SCORE_NOISE = 1e-3
STORED_ROUNDING = 0.05
"""Relative. A late machine gets a best model through the store."""


def train(script, out, seed):
    parts = importlib.import_module("tests.generated." + ("mlx_loop" if script.tool == "mlx" else "torch_loop"))
    Path(out).mkdir(parents=True, exist_ok=True)
    loop = Loop(script, parts.Training(script, seed), out)
    if script.shape == "epochs":
        loop.train_epochs()
    else:
        loop.train_steps()
    loop.training.save(f"{out}/final")
    loop.check()


class Loop:
    def __init__(self, script, training, out):
        self.script = script
        self.training = training
        self.out = out
        self.features = {*script.features}
        self.has_best = bool(self.features & {"best", "own_best"})
        self.is_by_epoch = script.shape == "epochs" and script.evaluate == EPOCH_STEPS
        self.every = 0 if self.is_by_epoch else script.evaluate
        self.last = script.steps - 3 * ("limit" in self.features)
        self.best = math.inf
        self.stopper = SimpleNamespace(lowest=math.inf, waited=0)
        self.validated = []

    def choose_arguments(self):
        arguments = {"accumulate": self.script.accumulate}
        if self.script.shape == "epochs":
            arguments["epochs"] = self.script.epochs
        if self.script.shape != "epochs" or "limit" in self.features:
            arguments["steps"] = self.last
        if self.script.shape != "epochs" or "own_counter" in self.features or self.every:
            arguments["counter"] = "step"
        if self.script.evaluate and self.features & {"best", "own_best", "stop"}:
            arguments["keep"] = "self.stopper self.validated"
        if self.has_best:
            arguments["best"] = "self.best"
        if self.every:
            arguments["every"] = self.every
        return arguments

    def resume(self):
        """Return the step of the newest checkpoint, or None if the script doesn't look for one."""
        if "resume" not in self.features:
            return None
        step = max((int(one.stem[5:]) for one in Path(self.out).glob("step-*")), default=0)
        if step:
            self.best, self.validated, stopper = self.training.load_checkpoint(f"{self.out}/step-{step}")
            vars(self.stopper).update(stopper)
        return step

    def save_checkpoint(self, step):
        self.training.save_checkpoint(f"{self.out}/step-{step}", [self.best, self.validated, vars(self.stopper)])

    def train_epochs(self):
        script = self.script
        start = self.resume()
        step = start or 0
        arguments = self.choose_arguments()
        loader = self.training.join(start).split(self.training.loader, **arguments)
        for epoch in loader.epochs(1):
            self.training.begin_epoch(epoch)
            for batch in loader:
                self.training.backward(batch)
                if loader.ends_step:
                    self.training.step(loader.position)
                    step = step + 1 if "counter" in arguments else loader.position
                    if self.end_step(loader, step):
                        loader.stop()
                        return
                    if "limit" in self.features and step >= self.last:
                        break
            reached = min(epoch * EPOCH_STEPS, self.last)
            self.training.end_epoch()
            stops = self.is_by_epoch and self.validate(loader, reached)
            if script.save == EPOCH_STEPS:
                self.save_checkpoint(reached)
            if stops:
                loader.stop()
                break

    def train_steps(self):
        start = self.resume()
        step = start or 0
        draws = self.script.shape == "draws"
        data = range(self.last * self.script.accumulate) if draws else self.training.loader
        session = self.training.join(start)
        loader = session.split(data, **self.choose_arguments())
        while step < self.last:
            for batch in loader:
                self.training.backward(self.training.draw() if draws else batch)
                if loader.ends_step:
                    self.training.step(step + 1)
                    step += 1
                    if self.end_step(loader, step):
                        loader.stop()
                        return
                    if "limit" in self.features and step >= self.last:
                        break

    def end_step(self, loader, step):
        """Return whether to stop early."""
        if self.script.logs and step % self.script.logs == 0:
            print("step", step)
        stops = self.every and step % self.every == 0 and self.validate(loader, step)
        saves = self.script.save and (self.script.shape, self.script.save) != ("epochs", EPOCH_STEPS)
        if saves and step % self.script.save == 0:
            self.save_checkpoint(step)
        return stops

    def validate(self, loader, step):
        """Return whether to stop early."""
        score = self.training.validate()
        if "best" in self.features and step > OVERFITS_AFTER:
            score += NEVER_BETTER
        if self.script.is_noisy:
            score = loader.agree(score * (1 + SCORE_NOISE * random.random()))
        self.training.take_score(score)
        self.validated.append(step)
        if self.has_best and score < self.best:
            self.best = score
            self.training.save(f"{self.out}/best")
        self.stopper.waited += 1
        if score < self.stopper.lowest - NEVER_BETTER:
            self.stopper.lowest = score
            self.stopper.waited = 0
        return "stop" in self.features and self.stopper.waited >= (STOPS_FROM - 1) // self.script.evaluate

    def check(self):
        if "keep" not in self.choose_arguments():
            return
        interval = self.script.evaluate
        expected = [*range(interval, self.last + 1, interval)]
        if self.is_by_epoch and self.last % interval:
            expected.append(self.last)
        if "stop" in self.features:
            expected = expected[: math.ceil(STOPS_FROM / interval)]
        assert self.validated == expected, f"The loop has validated at {self.validated}, instead of {expected}."
        assert self.stopper.waited == len(expected) - 1, self.stopper
        if self.has_best and self.training.is_main:
            score = self.training.validate(f"{self.out}/best")
            assert math.isclose(score, self.best, rel_tol=STORED_ROUNDING), f"{score} is saved, {self.best} was best."
