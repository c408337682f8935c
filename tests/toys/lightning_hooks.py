"""The script's own callbacks for Lightning. The hooks in a callback's ``InModule`` become the module's."""

import time

from lightning import Callback

from tests.toys.torch_hook import AWAITED_INTERVAL, AWAITED_STEPS, TorchHook


class Hook(TorchHook, Callback):
    pass


class Progress(Hook):
    class InModule:
        def on_validation_end(self):
            self.table.node.write("report", step=self.global_step)

        def on_validation_start(self):
            if not self.trainer.should_stop:
                step = self.trainer.fit_loop.epoch_loop.batch_idx // self.trainer.accumulate_grad_batches
                self.table.node.write("validation", epoch=self.current_epoch, step_in_epoch=step)

        def on_train_epoch_end(self):
            self.table.node.write("epoch")


class Results(Hook):
    """Needs only the metrics."""

    def on_validation_end(self, trainer, module):
        if not trainer.sanity_checking:
            self.note_result(trainer.global_step, trainer.callback_metrics)

    class InModule:
        def training_step(self, batch):
            self.log("trained", 1.0, on_epoch=True)
            return super().training_step(batch)

        def on_train_batch_end(self, *_):
            self.table.extra.requires_grad_(0 < self.toy.unfreezes_at <= self.global_step)

        def on_validation_epoch_end(self):
            if self.toy.manual_optimizers and not self.trainer.sanity_checking:
                self.lr_schedulers().step(self.trainer.callback_metrics["score"])


class OwnStopping(Hook):
    def on_train_epoch_end(self, trainer, module):
        trainer.should_stop |= self.should_stop_after(trainer.callback_metrics["score"])


class Leaving(Hook):
    def on_train_batch_end(self, trainer, *_):
        trainer.should_stop |= trainer.global_step >= self.toy.leaves_at


class Notice(Hook):
    def on_validation_end(self, trainer, module):
        trainer.should_stop |= self.toy.name == "notice" and not trainer.sanity_checking


class Deadline(Hook):
    def on_validation_end(self, trainer, module):
        trainer.should_stop |= self.toy.name == "deadline" and trainer.global_step > self.toy.every and time.time() > 0


class Counting(Hook):
    begun = 0

    def on_train_batch_start(self, *_):
        self.begun += 1

    def on_train_batch_end(self, trainer, *_):
        self.calls += 1
        self.node.write("count", step=trainer.global_step, begun=self.begun, calls=self.calls)

    def state_dict(self):
        return {"begun": self.begun, "calls": self.calls}

    def load_state_dict(self, state):
        vars(self).update(state)


class Switch(Hook):
    def on_train_epoch_start(self, trainer, module):
        if trainer.current_epoch == 1 and not self.toy.average and self.toy.min_nodes == 1:
            self.table.weights.data += 1.0

    def on_train_batch_start(self, trainer, *_):
        self.switch(trainer.global_step)


class EpochSwitch(Hook):
    def on_train_epoch_start(self, trainer, module):
        if trainer.current_epoch == 1:
            self.table.is_switched = True


class Watcher(Hook):
    """Needs every step and each scored model, and halves the rate after each evaluation."""

    def on_train_batch_start(self, trainer, module, batch, index):
        self.begin_step([trainer.global_step, index])

    def on_train_batch_end(self, trainer, module, outputs, batch, index):
        module.log("seen", outputs["loss"] * len(batch))
        self.end_step(trainer.global_step)

    def on_train_epoch_end(self, trainer, module):
        self.end_epoch(trainer.global_step)
        if trainer.is_last_batch:
            self.note_result(trainer.global_step, trainer.callback_metrics)
            self.table.group["lr"] /= 2


class Awaiting(Hook):
    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step % AWAITED_INTERVAL == 0:
            self.node.write("after", step=trainer.global_step)

    class InModule:
        def on_train_batch_start(self, *_):
            if self.global_step in AWAITED_STEPS:
                self.table.node.write("before", step=self.global_step)

        def training_step(self, batch):
            if self.global_step == self.toy.unfreezes_inside_at:
                self.table.node.write("inside", step=self.global_step)
                self.table.extra.requires_grad_(True)
            return super().training_step(batch)
