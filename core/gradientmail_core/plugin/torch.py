"""The part of the plugins' interface for PyTorch trainers: their models, loaders, schedules, hooks and checkpoints.

Read ``torch_access.py`` first.
"""

from gradientmail_core.adapters.data.batch_cutter import BatchCutter
from gradientmail_core.adapters.data.dealt_stream import WHOLE_DATASET
from gradientmail_core.adapters.data.group_source import open_group
from gradientmail_core.adapters.data.loader_group import LoaderGroup
from gradientmail_core.adapters.data.loader_source import (
    PACKING_SPREAD,
    count_dataset,
    describe_loader,
    find_indexed,
    find_ranks,
    open_loader,
)
from gradientmail_core.adapters.data.piece_weights import PieceWeights, scale_loss
from gradientmail_core.adapters.data.shared_queue_dataset import (
    SharedQueueDataset,
    is_shuffled,
    slice_for_process,
    with_shared_samples,
)
from gradientmail_core.adapters.data.stream_counting import count_batches
from gradientmail_core.adapters.data.stream_length import ReadEpoch, find_length, read_first, read_up_to, read_whole
from gradientmail_core.adapters.data.torch_batches import measure_batch
from gradientmail_core.adapters.data.torch_elastic_batches import (
    BatchSizeFn,
    CommonOrder,
    ElasticBatchSampler,
    make_elastic,
    why_not_resizable,
)
from gradientmail_core.adapters.data.torch_loader_copies import resize_batches, with_batches, with_parts
from gradientmail_core.adapters.data.torch_sampler_seeding import (
    ShiftedSampler,
    describe_fixed_order,
    seed_generator,
    seed_of,
    seed_sampler,
    seeds_itself,
    shift_batches,
    with_own_sampler,
)
from gradientmail_core.adapters.description.compared_configuration import describe_tokenizer, select_fields
from gradientmail_core.adapters.description.torch_description import describe_held_out
from gradientmail_core.adapters.description.torch_fingerprint import fingerprint
from gradientmail_core.adapters.file_claims import holding_file_lock
from gradientmail_core.adapters.objects.packed_state import load_value, save_values, simplify
from gradientmail_core.adapters.script_reader.epoch_loop import EpochLoop, read_epochs
from gradientmail_core.adapters.script_reader.missed_steps import MissedSteps, find_last_periodic_steps, find_switches
from gradientmail_core.adapters.torch.checkpoint import (
    OptimizerState,
    Stateful,
    TorchCheckpoint,
    check_state_names,
    get_random_state,
    set_random_state,
    trainable_state_names,
)
from gradientmail_core.adapters.torch.deepspeed import Untyped
from gradientmail_core.adapters.torch.distributed import TorchProcesses, ask_leader
from gradientmail_core.adapters.torch.final_weights import FinalWeights
from gradientmail_core.adapters.torch.late_copies import LateCopy
from gradientmail_core.adapters.torch.loss_graph import read_terms
from gradientmail_core.adapters.torch.lr_schedules import ScriptSchedules, TrainerSchedules, find_schedulers
from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.adapters.torch.parameter_names import is_a
from gradientmail_core.adapters.torch.start_hooks import StartHooks
from gradientmail_core.adapters.torch.trainer_profile import profile_trainer
from gradientmail_core.plugin.attributes import do_nothing, replacing
from gradientmail_core.plugin.memory_shortage import count_halvings, report_shortage, shrink_batch
from gradientmail_core.plugin.name_after_restart import new_node_name, resume_node_name
from gradientmail_core.plugin.own_sums import OwnSums
from gradientmail_core.plugin.step_fit import StepFit
from gradientmail_core.plugin.stop_causes import WatchedMetrics, describe_stop
from gradientmail_core.plugin.torch_access import (
    TorchAccess,
    TorchEvaluator,
    adopt_plateau,
    check_schedules,
    describe_plateau,
)
from gradientmail_core.plugin.torch_trial import TorchTrial
from gradientmail_core.plugin.tracker_runs import find_tracker_run
from gradientmail_core.session.driver.first_day import make_clock

__all__ = [
    "PACKING_SPREAD",
    "WHOLE_DATASET",
    "BatchCutter",
    "BatchSizeFn",
    "CommonOrder",
    "ElasticBatchSampler",
    "EpochLoop",
    "FinalWeights",
    "LateCopy",
    "LoaderGroup",
    "MissedSteps",
    "OptimizerState",
    "OwnSums",
    "PieceWeights",
    "ReadEpoch",
    "ScriptSchedules",
    "SharedQueueDataset",
    "ShiftedSampler",
    "StartHooks",
    "Stateful",
    "StepFit",
    "TorchAccess",
    "TorchCheckpoint",
    "TorchEvaluator",
    "TorchModel",
    "TorchProcesses",
    "TorchTrial",
    "TrainerSchedules",
    "Untyped",
    "WatchedMetrics",
    "adopt_plateau",
    "ask_leader",
    "check_schedules",
    "check_state_names",
    "count_batches",
    "count_dataset",
    "count_halvings",
    "describe_fixed_order",
    "describe_held_out",
    "describe_loader",
    "describe_plateau",
    "describe_stop",
    "describe_tokenizer",
    "do_nothing",
    "find_indexed",
    "find_last_periodic_steps",
    "find_length",
    "find_ranks",
    "find_schedulers",
    "find_switches",
    "find_tracker_run",
    "fingerprint",
    "get_random_state",
    "holding_file_lock",
    "is_a",
    "is_shuffled",
    "load_value",
    "make_clock",
    "make_elastic",
    "measure_batch",
    "new_node_name",
    "open_group",
    "open_loader",
    "profile_trainer",
    "read_epochs",
    "read_first",
    "read_terms",
    "read_up_to",
    "read_whole",
    "replacing",
    "report_shortage",
    "resize_batches",
    "resume_node_name",
    "save_values",
    "scale_loss",
    "seed_generator",
    "seed_of",
    "seed_sampler",
    "seeds_itself",
    "select_fields",
    "set_random_state",
    "shift_batches",
    "shrink_batch",
    "simplify",
    "slice_for_process",
    "trainable_state_names",
    "why_not_resizable",
    "with_batches",
    "with_own_sampler",
    "with_parts",
    "with_shared_samples",
]
