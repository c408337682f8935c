"""Tells the recorder what the trainers, models and optimizers of this process do."""

from __future__ import annotations

import functools
import sys
import traceback
from collections.abc import Callable, Mapping
from typing import Any

from .digests import digest_weights
from .hooks import around, wrapped
from .recorder import CALLED, JOINED, Recorder


class Probes:
    """``changes`` has a function for each module that is observed."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._loop: Any = None
        """What ``session.split`` has returned, while a plain loop trains."""
        self.changes: dict[str, Callable[[Any], None]] = {
            "transformers.trainer": self._watch_trainer,
            "lightning.pytorch": self._watch_lightning,
            "pytorch_lightning": self._watch_lightning,
            "torch": self._watch_torch,
            "torch.amp.grad_scaler": self._watch_loss_scale,
            "mlx.nn": self._watch_mlx_gradients,
            "mlx.optimizers.optimizers": self._watch_mlx_optimizers,
            "mlx_lm.tuner.trainer": self._watch_mlx_lm,
            "gradientmail_mlx.training": self._watch_mlx_train,
            "gradientmail_hf.accelerate": self._watch_accelerate,
            "gradientmail_observer.stock_loop": self._watch_accelerate,
            "trl.generation.vllm_client": self._watch_vllm,
            "trl.extras.vllm_client": self._watch_vllm,
            "diffusers.training_utils": lambda module: self._count_calls(module.EMAModel, "step", "average"),
            # Machines are held while the late one starts. If that looked like a hang, it would repeat their steps.
            "gradientmail_core.job.lateness": lambda module: setattr(module, "LEAST_PATIENCE", float("inf")),
            "gradientmail_core.session.session": self._watch_session,
            "gradientmail_core.session.distributed_session": lambda module: self._end_loop(module.DistributedSession),
        }

    def _watch_trainer(self, module: Any) -> None:
        recorder = self._recorder

        @around(module.Trainer, "train")
        def train(stock: Any, trainer: Any, *args: Any, **kwargs: Any) -> Any:
            def step(stock: Any, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
                recorder.model = trainer.model  # model_init replaces it
                recorder.note_batch(inputs, trainer.state.max_steps)
                loss = stock(model, inputs, *args, **kwargs)
                recorder.note_loss(loss * trainer.args.gradient_accumulation_steps)
                return loss

            def evaluate(stock: Any, *args: Any, **kwargs: Any) -> Any:
                output = stock(*args, **kwargs)
                if recorder.model is not None:
                    recorder.note_evaluation(trainer.state.global_step, output.metrics)
                return output

            def report(stock: Any, args: Any, state: Any, control: Any, metrics: Any, **more: Any) -> Any:
                # A callback may evaluate by itself. Our plugin also repeats the results of other machines.
                if recorder.model is not None and sys._getframe(2).f_code.co_name.startswith("on_"):
                    recorder.note_evaluation(state.global_step, metrics)
                return stock(args, state, control, metrics, **more)

            if not hasattr(trainer, "_is_observed"):  # subclasses have their own methods, and Axolotl rewrites these
                trainer._is_observed = True
                around(trainer, "training_step")(step)
                around(trainer, "evaluation_loop")(evaluate)
                around(trainer.callback_handler, "on_evaluate")(report)
            recorder.begin(trainer.model, lambda: trainer.state.global_step + 1)
            result, state = stock(trainer, *args, **kwargs), trainer.state
            best = [state.best_model_checkpoint, *[""] * trainer.args.load_best_model_at_end]
            scores = dict.fromkeys(best if state.best_model_checkpoint else (), state.best_metric)
            recorder.end(state.global_step, is_early=state.global_step < state.max_steps, best=scores)
            return result

    def _watch_vllm(self, module: Any) -> None:
        @around(module.VLLMClient, "__init__")
        def connect(stock: Any, *args: Any, **kwargs: Any) -> None:
            self._recorder.note("server")
            stock(*args, **kwargs)

    def _watch_lightning(self, module: Any) -> None:
        recorder = self._recorder
        scored: list[int] = []
        swa = module.callbacks.StochasticWeightAveraging
        self._count_calls(swa, "update_parameters", "average")
        swa.update_parameters = staticmethod(swa.update_parameters)

        @around(module.Trainer, "_run")  # unlike fit, this is also called in spawned processes
        def fit(stock: Any, trainer: Any, model: Any, *args: Any, **kwargs: Any) -> Any:
            is_tuner = any(getattr(one, "_early_exit", False) for one in trainer.callbacks)
            if trainer.state.fn != "fit" or is_tuner:
                return stock(trainer, model, *args, **kwargs)
            recorder.begin(model, lambda: trainer.global_step + 1)
            result = stock(trainer, model, *args, **kwargs)
            ranking = [one for one in trainer.checkpoint_callbacks if getattr(one, "monitor", None)]
            best = {path: score for one in ranking for path, score in one.best_k_models.items()}
            recorder.end(trainer.global_step, is_early=bool(trainer.should_stop), best=best)
            return result

        @around(module.trainer.call, "_call_strategy_hook")
        def step(stock: Any, trainer: Any, name: str, *args: Any, **kwargs: Any) -> Any:
            if recorder.model is not None and name == "validation_step" and not scored:
                scored.extend(digest_weights(recorder.model))  # only now has a callback swapped its average in
            if recorder.model is None or name != "training_step":
                return stock(trainer, name, *args, **kwargs)
            by_epochs = (trainer.max_epochs or 0) * trainer.num_training_batches / trainer.accumulate_grad_batches
            limits = [one for one in (trainer.max_steps, by_epochs) if 0 < one < float("inf")]
            recorder.note_batch(args[0], min(limits, default=0), trainer.train_dataloader)
            if trainer.is_last_batch and _ends_amid_cycle(trainer.fit_loop):
                recorder.note("cycle")
            output = stock(trainer, name, *args, **kwargs)
            recorder.note_loss(output)
            return output

        @around(module.loops._EvaluationLoop, "run")
        def validate(stock: Any, loop: Any) -> Any:
            scored.clear()
            results = stock(loop)
            if scored and not loop.trainer.sanity_checking:
                metrics = {name: value for one in results for name, value in one.items()}
                recorder.note_evaluation(loop.trainer.global_step, metrics, scored)
            return results

    def _watch_accelerate(self, module: Any) -> None:
        recorder, batch = self._recorder, None

        def backward(stock: Any, loss: Any, **options: Any) -> None:
            recorder.note_loss(loss)
            stock(loss, **options)

        @around(module.SharedLoop, "__iter__")
        def epochs(stock: Any, loop: Any) -> Any:
            recorder.begin(sys.modules["torch"].nn.ModuleList(loop._accelerator._models), lambda: loop.position)
            around(loop._accelerator, "backward")(backward)
            try:
                yield from stock(loop)
            finally:  # the script may break
                if loop.position >= loop.steps or sys.exc_info()[0] is None:
                    recorder.end(loop.position)

        @around(module.SharedLoop, "enumerate")
        def batches(stock: Any, loop: Any, loader: Any) -> Any:
            nonlocal batch
            recorder.note("epoch", step=loop.position)
            for item in stock(loop, loader):
                batch = item[-1]
                yield item

        @around(module.SharedLoop, "accumulate")
        def train(stock: Any, loop: Any, *models: Any) -> Any:
            for _ in stock(loop, *models):
                recorder.note_batch(batch, loop.steps)
                yield

    def _watch_torch(self, torch: Any) -> None:
        recorder, is_inside = self._recorder, False
        undecided: list[object] = []  # in eval mode, only a backward pass shows that a batch is trained
        recorder.memory.watch_resets(torch)
        self._watch_optimizers(torch.optim.Optimizer)
        self._count_calls(torch.optim.lr_scheduler.ReduceLROnPlateau, "_reduce_lr", "plateau")
        self._count_calls(torch.optim.swa_utils.AveragedModel, "update_parameters", "average")

        @around(torch.nn.Module, "_call_impl")
        def forward(stock: Any, module: Any, /, *args: Any, **kwargs: Any) -> Any:
            nonlocal is_inside
            # The script calls the model or its wrapper. DDP then calls the model, too, but PEFT doesn't.
            is_model = self._loop is not None and (module is recorder.model or module is self._loop._module)
            if is_inside or not is_model or not torch.is_grad_enabled():
                return stock(module, *args, **kwargs)
            undecided[:] = [{"": args, **kwargs}]
            if module.training:
                recorder.note_batch(undecided.pop(), self._loop.steps)
            is_inside = True
            try:
                return stock(module, *args, **kwargs)
            finally:
                is_inside = False

        @around(torch.autograd, "backward")
        def backward(stock: Any, tensors: Any, *args: Any, **kwargs: Any) -> Any:
            if self._loop is not None:
                if undecided:
                    recorder.note_batch(undecided.pop(), self._loop.steps)
                recorder.note_loss(tensors)
            return stock(tensors, *args, **kwargs)

    def _watch_optimizers(self, kind: Any) -> None:
        """Note the script's rates. A job may raise them within a step, but only for the model that it merges."""
        recorder, add_hooks, has_own = self._recorder, kind.profile_hook_step, False
        used: list[float] = []

        def within_hooks(stock: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
            used[:] = _read_rates(optimizer)
            return stock(optimizer, *args, **kwargs)

        def around_hooks(stock: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
            try:
                return stock(optimizer, *args, **kwargs)
            finally:  # after SIGTERM, a hook exits when the step is made
                note(optimizer)

        def note(optimizer: Any) -> None:
            nonlocal has_own
            stepped = {id(one) for group in optimizer.param_groups for one in group["params"] if one.grad is not None}
            # A fused optimizer is called despite an overflow, and skips the step by itself.
            if recorder.model is not None and stepped and not getattr(optimizer, "found_inf", None):
                is_own = not stepped.isdisjoint(map(id, getattr(recorder.model, "parameters", tuple)()))
                has_own |= is_own  # otherwise it may step master weights
                rates = used if has_own and not is_own else _read_rates(optimizer)
                recorder.note("update", step=recorder.find_step(), rates=rates)

        kind.profile_hook_step = staticmethod(
            lambda step: wrapped(add_hooks(wrapped(step, within_hooks)), around_hooks)
        )

    def _watch_loss_scale(self, module: Any) -> None:
        recorder = self._recorder

        @around(module.GradScaler, "step")
        def step(stock: Any, scaler: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
            if recorder.model is None or not scaler.is_enabled():
                return stock(scaler, optimizer, *args, **kwargs)
            number = recorder.find_step()
            result = stock(scaler, optimizer, *args, **kwargs)
            if any(scaler._found_inf_per_device(optimizer).values()):
                recorder.note("overflow", step=number, rates=_read_rates(optimizer))
            return result

    def _count_calls(self, owner: object, name: str, kind: str) -> None:
        @around(owner, name)
        def count(stock: Any, *args: Any, **kwargs: Any) -> Any:
            if self._recorder.model is not None:
                self._recorder.note(kind, step=self._recorder.find_step())
            return stock(*args, **kwargs)

    def _watch_mlx_gradients(self, module: Any) -> None:
        def compute(stock: Any, *args: Any, **kwargs: Any) -> Any:
            value, gradients = stock(*args, **kwargs)
            if self._recorder.model is not None:
                batch = tuple(one for one in (*args, kwargs) if not isinstance(one, module.Module))
                self._recorder.note_batch(batch, _count_iterations()[1] if self._loop is None else self._loop.steps)
                self._recorder.note_loss(value[0] if isinstance(value, tuple) else value)
            return value, gradients

        around(module, "value_and_grad")(lambda stock, *args, **more: functools.partial(compute, stock(*args, **more)))

    def _watch_mlx_optimizers(self, module: Any) -> None:
        @around(module.Optimizer, "apply_gradients")
        def step(stock: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
            result = stock(optimizer, *args, **kwargs)
            if self._recorder.model is not None:
                rate = float(optimizer.state.get("learning_rate", 0))
                self._recorder.note("update", step=self._recorder.find_step(), rates=[rate])
            return result

    def _watch_mlx_lm(self, module: Any) -> None:
        self._watch_mlx_train(module)
        scored: dict[float, list[int]] = {}

        @around(module, "evaluate")
        def evaluate(stock: Any, model: Any, *args: Any, **kwargs: Any) -> Any:
            loss = stock(model, *args, **kwargs)
            scored[loss] = digest_weights(model)
            return loss

        @around(module.TrainUI, "report_val")  # only this is told the iteration
        def report(stock: Any, display: Any, iteration: int, loss: float, *args: Any) -> Any:
            self._recorder.note_evaluation(iteration, {"val_loss": loss}, scored.get(loss))
            return stock(display, iteration, loss, *args)

    def _watch_mlx_train(self, module: Any) -> None:
        @around(module, "train")
        def train(stock: Any, model: Any, *args: Any, **kwargs: Any) -> Any:
            if self._recorder.model is not None:  # ours and mlx-lm's call each other
                return stock(model, *args, **kwargs)
            self._recorder.begin(model, lambda: _count_iterations()[0])
            result = stock(model, *args, **kwargs)
            # mlx-lm has no counter to ask afterwards, and never stops early.
            self._recorder.end(next((one.iters for one in (*args, *kwargs.values()) if hasattr(one, "iters")), 0))
            return result

    def _watch_session(self, module: Any) -> None:
        recorder = self._recorder
        self._end_loop(module.Session)

        @around(module.Session, "__init__")
        def create(stock: Any, *args: Any, **options: Any) -> None:
            options["min_nodes"] = recorder.orders.nodes[(recorder.fleet / CALLED).exists()]
            options["algorithm"] = options.get("algorithm") or module.DiLoCo(prefer="speed")
            stock(*args, **options)

        @around(module.Session, "join")
        def join(stock: Any, session: Any) -> Any:
            joined = stock(session)
            recorder.note("join")
            if recorder.orders.is_late:
                (recorder.fleet / JOINED).touch()
            return joined

        @around(module.Session, "split")
        def split(stock: Any, session: Any, *args: Any, **kwargs: Any) -> Any:
            self._loop = loop = stock(session, *args, **kwargs)
            recorder.begin(getattr(loop._adapter, "module", session.model), lambda: loop.position)

            def score(function: Any) -> Any:
                result = function()
                recorder.note_evaluation(loop.position, result if isinstance(result, Mapping) else {"loss": result})
                return result

            around(loop, "evaluate")(lambda stock, function, **more: stock(functools.partial(score, function), **more))
            return loop

    def _end_loop(self, kind: type) -> None:
        @around(kind, "close")
        def close(stock: Any, *args: Any, **kwargs: Any) -> None:
            loop, self._loop = self._loop, None
            stock(*args, **kwargs)
            if loop is not None:
                self._recorder.end(loop.position, is_early=loop.is_stopped)


def _read_rates(optimizer: Any) -> list[float]:
    return [float(group.get("lr") or 0) for group in optimizer.param_groups]


def _ends_amid_cycle(loop: Any) -> bool:
    """Return whether Lightning's epoch ends while a shorter loader is being read again."""
    combined, batches = loop._combined_loader, loop.batch_idx + 1
    find_length = sys.modules[type(loop).__module__].sized_len
    return combined._mode == "max_size_cycle" and any(
        batches % min(find_length(one) or batches, batches) for one in combined.flattened
    )


def _count_iterations() -> tuple[int, int]:
    """Return the iteration of mlx-lm's ``train``, which is a local variable, and its last one."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_code.co_name == "train" and "it" in frame.f_locals:
            return frame.f_locals["it"], frame.f_locals["args"].iters
    return 0, 0
