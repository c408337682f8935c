"""What the core offers to plugins for PyTorch."""

from torch import nn
from torch.optim import Optimizer

from gradientmail_core.adapters.data_loading.shared_queue_dataset import (
    SharedQueueDataset,
    is_shuffled,
    slice_for_process,
    with_shared_samples,
)
from gradientmail_core.adapters.data_loading.split_work_loader_order import count_dataset, find_ranks, open_loader
from gradientmail_core.adapters.data_loading.torch_batches import count_samples
from gradientmail_core.adapters.data_loading.torch_elastic_batches import (
    BatchSizeFn,
    CommonOrder,
    ElasticBatchSampler,
    make_elastic,
    why_not_resizable,
)
from gradientmail_core.adapters.data_loading.torch_loader_copies import with_batches
from gradientmail_core.adapters.data_loading.torch_sampler_seeding import (
    ShiftedSampler,
    describe_fixed_order,
    seed_generator,
    seed_of,
    seed_sampler,
    seeds_itself,
    shift_batches,
    with_own_sampler,
)
from gradientmail_core.adapters.description.torch_description import describe_held_out
from gradientmail_core.adapters.description.torch_fingerprint import sample_weights
from gradientmail_core.adapters.file_claims import Claim, claim_file, is_lockable, taking_turns
from gradientmail_core.adapters.optimizer_step_hooks import is_skipped, reports_steps
from gradientmail_core.adapters.torch import TorchModel
from gradientmail_core.adapters.torch_checkpoint import (
    OptimizerState,
    Stateful,
    check_state_names,
    decode_value,
    encode_value,
    get_random_state,
    set_random_state,
    trainable_state_names,
)
from gradientmail_core.adapters.torch_deepspeed import Untyped
from gradientmail_core.adapters.torch_distributed import TorchProcesses
from gradientmail_core.adapters.torch_lr_schedules import ScriptSchedules, TrainerSchedules
from gradientmail_core.adapters.torch_parameter_names import is_a
from gradientmail_core.plugin.options import TrainerOptions
from gradientmail_core.plugin.trainer_access import TrainerAccess
from gradientmail_core.session.stages.earlier_trainings import Samples
from gradientmail_core.tensors.batchnorm_buffers import DEFAULT_BUFFERS


class TorchAccess(TrainerAccess):
    """The part of a :class:`TrainerAccess` that all trainers of a PyTorch ``module`` share."""

    def __init__(self, module: nn.Module, options: TrainerOptions) -> None:
        self.module: nn.Module = module
        self.options = options
        self.adapter: TorchModel | None = None

    def adapt(self, model: nn.Module, optimizers: list[Optimizer]) -> TorchModel:
        """Return the ``adapter`` of a new stage. It keeps the parameters that earlier stages have merged."""
        trained = self.adapter.parameter_names if self.adapter is not None else ()
        buffers = self.options.buffers or DEFAULT_BUFFERS
        self.adapter = TorchModel(model, buffers=buffers, trained=trained, optimizers=optimizers)
        return self.adapter

    def sample_weights(self) -> Samples:
        return sample_weights(self.module)

    def find_newly_trainable(self) -> list[str]:
        return self.adapter.find_newly_trainable() if self.adapter is not None else []

    def warn_about_buffers(self) -> None:
        """Tell a user who hasn't set ``buffers`` which ones stay local."""
        if self.options.buffers is None and self.adapter is not None and (names := self.adapter.unmerged_buffers):
            self.tell(
                f"{len(names)} buffers (such as {names[0]}) are not merged. Each node keeps its own. To merge them, "
                "set buffers='mean' on every node; to hide this warning, set buffers='statistics'."
            )
