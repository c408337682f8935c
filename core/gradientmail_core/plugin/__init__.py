"""The interface through which the plugins for Lightning, Hugging Face and mlx-lm use the core.

A plugin describes its trainer by implementing :class:`TrainerAccess` and :class:`JobLoop`, and forwards the trainer's
hooks to one :class:`Training`. Besides the public names of ``gradientmail_core``, it imports only this package,
``plugin.torch`` and ``plugin.mlx``. This one needs no framework.

Read ``trainer_access.py`` first, and then ``training.py``.
"""

from gradientmail_core.adapters.data.batch_source import JobSteps, Ranks, StepBatches
from gradientmail_core.adapters.data.stream_source import StreamSource, fingerprint
from gradientmail_core.adapters.description.initial_weights import Samples, is_same_adapter, sum_adapter
from gradientmail_core.adapters.script_reader.script_loop import find_loop_frame
from gradientmail_core.adapters.script_reader.step_condition import find_conditions
from gradientmail_core.adapters.torch.optimizer_step_hooks import is_skipped, reports_steps
from gradientmail_core.algorithms.global_batch import BatchPart
from gradientmail_core.algorithms.misplaced_settings import check_misplaced_settings, reject_misplaced_settings
from gradientmail_core.events import Callback, RemoteCheckpointSkipped, combine_callbacks, join_names
from gradientmail_core.job.evaluation_plan import EvaluationPlan
from gradientmail_core.job.log_history import Entry
from gradientmail_core.job.position import AwaitedSteps, Interval
from gradientmail_core.job.saving import Saving
from gradientmail_core.membership.min_nodes import DEFAULT_MIN_NODES
from gradientmail_core.migrate.tape.translation import translate_progress
from gradientmail_core.modes.patterns.shared_passes import SharedPasses
from gradientmail_core.plugin.job_end import JobEnd
from gradientmail_core.plugin.options import SessionOptions, TrainerOptions, check_data_options, read_options
from gradientmail_core.plugin.past import Download, Past, copy_numbers
from gradientmail_core.plugin.stages import TrainerStages
from gradientmail_core.plugin.step_hooks import StepHooks, overrides
from gradientmail_core.plugin.tested_versions import check_internals, warn_if_untested
from gradientmail_core.plugin.trainer_access import JobLoop, TrainerAccess
from gradientmail_core.plugin.training import Training
from gradientmail_core.protocol.decision_log import Call, Monitor, Result
from gradientmail_core.protocol.description_record import Description
from gradientmail_core.protocol.heartbeats_and_node_timeouts import LEASE_TIMEOUT, PROGRESS_TIMEOUT
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.log_reports import REDUCTIONS, Value, is_amount, is_storable
from gradientmail_core.protocol.node_names import check_node_id
from gradientmail_core.protocol.saved_state import SavedState
from gradientmail_core.protocol.step_shape import StepShape, make_step_mismatch
from gradientmail_core.protocol.trainer_profile import MLX, TrainerProfile, describe_optimizer, list_rate_steps
from gradientmail_core.protocol.training_records import Identity
from gradientmail_core.script_hosts.hosts import HostsLike
from gradientmail_core.session.admin.download import CommittedModel, download_remote_checkpoint
from gradientmail_core.session.driver.callback_states import Stateful
from gradientmail_core.session.driver.driver import Follow, JobPlan, Jump, Train
from gradientmail_core.session.driver.evaluator import Evaluator, Outcome, copy_metrics
from gradientmail_core.session.driver.shared_evaluations import SharedEvaluations
from gradientmail_core.session.driver.shared_log import END, SharedLog
from gradientmail_core.session.loop.loop_state import EPOCHS, STEPS, Best, LoopState
from gradientmail_core.session.loop.loop_variables import LoopNames, LoopVariables
from gradientmail_core.session.outputs.earlier_files import EarlierFiles
from gradientmail_core.session.outputs.once import Once
from gradientmail_core.session.outputs.script_outputs import ScriptOutputs
from gradientmail_core.session.outputs.shared_outputs import (
    TRAINER_FOLDERS,
    UNTOUCHED_FOLDERS,
    OutputFolders,
    elect_uploader,
    make_upload_task,
)
from gradientmail_core.session.participant import Participant
from gradientmail_core.session.processes import NodeProcesses, SingleProcess
from gradientmail_core.session.runtime.algorithm_dispatch import Algorithm
from gradientmail_core.session.runtime.environment_variables import (
    LAUNCHED,
    SettingValue,
    algorithm_from_settings,
)
from gradientmail_core.session.runtime.evaluation_weights import DEFAULT_EVALUATION, EvaluationMode
from gradientmail_core.session.runtime.metrics import MERGE_METRICS, METRIC_PREFIX, PROGRESS_BAR_METRICS
from gradientmail_core.session.runtime.signals.sigterm import TERMINATION
from gradientmail_core.session.runtime.step_plan import describe_overtaken
from gradientmail_core.session.trainings.earlier_trainings import Recipe
from gradientmail_core.session.trainings.evidence import add_command
from gradientmail_core.session.trainings.machine_options import select_values
from gradientmail_core.session.trainings.same_training import OWN_SAVE
from gradientmail_core.session.trainings.stage import Stage
from gradientmail_core.tensors.batchnorm_buffers import DEFAULT_BUFFERS, BufferMode
from gradientmail_core.utils.arithmetic import ceil_div
from gradientmail_core.utils.terminal import print_message, print_records_as_messages
from gradientmail_core.utils.user_text import ENV_PREFIX

__all__ = [
    "DEFAULT_BUFFERS",
    "DEFAULT_EVALUATION",
    "DEFAULT_MIN_NODES",
    "END",
    "ENV_PREFIX",
    "EPOCHS",
    "LAUNCHED",
    "LEASE_TIMEOUT",
    "MERGE_METRICS",
    "METRIC_PREFIX",
    "MLX",
    "OWN_SAVE",
    "PROGRESS_BAR_METRICS",
    "PROGRESS_TIMEOUT",
    "REDUCTIONS",
    "STEPS",
    "TERMINATION",
    "TRAINER_FOLDERS",
    "UNTOUCHED_FOLDERS",
    "Algorithm",
    "AwaitedSteps",
    "BatchPart",
    "Best",
    "BufferMode",
    "Call",
    "Callback",
    "CommittedModel",
    "Description",
    "Download",
    "EarlierFiles",
    "Entry",
    "EvaluationMode",
    "EvaluationPlan",
    "Evaluator",
    "Follow",
    "HostsLike",
    "Identity",
    "Interval",
    "Job",
    "JobEnd",
    "JobLoop",
    "JobPlan",
    "JobSteps",
    "Jump",
    "LoopNames",
    "LoopState",
    "LoopVariables",
    "Monitor",
    "NodeProcesses",
    "Once",
    "Outcome",
    "OutputFolders",
    "Participant",
    "Past",
    "Ranks",
    "Recipe",
    "RemoteCheckpointSkipped",
    "Result",
    "Samples",
    "SavedState",
    "Saving",
    "ScriptOutputs",
    "SessionOptions",
    "SettingValue",
    "SharedEvaluations",
    "SharedLog",
    "SharedPasses",
    "SingleProcess",
    "Stage",
    "Stateful",
    "StepBatches",
    "StepHooks",
    "StepShape",
    "StreamSource",
    "Train",
    "TrainerAccess",
    "TrainerOptions",
    "TrainerProfile",
    "TrainerStages",
    "Training",
    "Value",
    "add_command",
    "algorithm_from_settings",
    "ceil_div",
    "check_data_options",
    "check_internals",
    "check_misplaced_settings",
    "check_node_id",
    "combine_callbacks",
    "copy_metrics",
    "copy_numbers",
    "describe_optimizer",
    "describe_overtaken",
    "download_remote_checkpoint",
    "elect_uploader",
    "find_conditions",
    "find_loop_frame",
    "fingerprint",
    "is_amount",
    "is_same_adapter",
    "is_skipped",
    "is_storable",
    "join_names",
    "list_rate_steps",
    "make_step_mismatch",
    "make_upload_task",
    "overrides",
    "print_message",
    "print_records_as_messages",
    "read_options",
    "reject_misplaced_settings",
    "reports_steps",
    "select_values",
    "sum_adapter",
    "translate_progress",
    "warn_if_untested",
]
