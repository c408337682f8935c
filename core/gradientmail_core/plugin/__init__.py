"""What a plugin imports from the core, beside the public names.

It implements :class:`TrainerAccess` and :class:`JobLoop`, and forwards its trainer's hooks to a :class:`Training`. What
needs a framework is in ``plugin.torch`` and ``plugin.mlx``.
"""

from gradientmail_core.adapters.data_loading.batch_source import JobSteps, Ranks, StepBatches
from gradientmail_core.adapters.data_loading.split_work_lists_and_streams import StreamSource, fingerprint
from gradientmail_core.adapters.description.compared_configuration import describe_tokenizer, select_fields
from gradientmail_core.adapters.description.initial_weights import Samples
from gradientmail_core.algorithms.global_batch import BatchPart
from gradientmail_core.engine.min_nodes import DEFAULT_MIN_NODES
from gradientmail_core.events import Callback, combine_callbacks, join_names
from gradientmail_core.job.evaluation_plan import EvaluationPlan
from gradientmail_core.job.position import AwaitedSteps, Interval
from gradientmail_core.job.saving import Saving
from gradientmail_core.old_members import keep_old_members
from gradientmail_core.older.translation import translate_progress
from gradientmail_core.patterns.shared_passes import SharedPasses
from gradientmail_core.plugin.attributes import do_nothing, replacing
from gradientmail_core.plugin.name_after_restart import new_node_name, resume_node_name
from gradientmail_core.plugin.options import SessionOptions, TrainerOptions, check_data_options
from gradientmail_core.plugin.past import Download, Past, copy_numbers
from gradientmail_core.plugin.stages import TrainerStages
from gradientmail_core.plugin.step_fit import StepFit
from gradientmail_core.plugin.step_hooks import StepHooks, overrides
from gradientmail_core.plugin.stop_causes import WatchedMetrics, describe_stop
from gradientmail_core.plugin.tested_versions import check_internals, warn_if_untested
from gradientmail_core.plugin.trainer_access import JobLoop, TrainerAccess
from gradientmail_core.plugin.training import Training
from gradientmail_core.protocol.decision_log import Call, Monitor, Result, rank_results
from gradientmail_core.protocol.description_record import Description
from gradientmail_core.protocol.heartbeats_and_node_timeouts import LEASE_TIMEOUT, PROGRESS_TIMEOUT
from gradientmail_core.protocol.job_records import Job
from gradientmail_core.protocol.node_names import check_node_id
from gradientmail_core.protocol.saved_state import Array
from gradientmail_core.protocol.step_shape import StepShape, refuse_step
from gradientmail_core.protocol.trainer_profile import MLX, TrainerProfile, describe_optimizer, list_rate_steps
from gradientmail_core.protocol.training_records import Identity
from gradientmail_core.script.epoch_loop import EpochLoop, read_epochs
from gradientmail_core.script.missed_steps import MissedSteps, find_last_periods, find_switches
from gradientmail_core.script.script_loop import find_consumer
from gradientmail_core.script.step_condition import find_conditions
from gradientmail_core.script_hosts.hosts import HostsLike
from gradientmail_core.session.callback_states import Stateful
from gradientmail_core.session.deprecated import accept_old_arguments, rename_flags
from gradientmail_core.session.download_without_joining import CommittedModel, download_remote_checkpoint
from gradientmail_core.session.driver import Follow, JobPlan, Jump, Train
from gradientmail_core.session.earlier_files import EarlierFiles
from gradientmail_core.session.environment_variables import (
    LAUNCHED,
    SettingValue,
    algorithm_from_env,
    algorithm_from_settings,
    mailbox_from_env,
    resolve_role,
    resolve_split_work,
)
from gradientmail_core.session.evaluation_weights import DEFAULT_EVALUATION, EvaluationMode
from gradientmail_core.session.evaluator import Evaluator, Outcome, copy_metrics
from gradientmail_core.session.first_day import make_clock
from gradientmail_core.session.loop_state import EPOCHS, STEPS, Best, LoopState
from gradientmail_core.session.loop_variables import LoopNames, LoopVariables
from gradientmail_core.session.metrics import METRIC_PREFIX, PROGRESS_BAR_METRICS
from gradientmail_core.session.misplaced_settings import check_misplaced_settings
from gradientmail_core.session.node_session import NodeProcesses, NodeSession, SingleProcess, describe_overtaken
from gradientmail_core.session.once import Once
from gradientmail_core.session.remote_checkpoint import resolve_checkpoint_interval
from gradientmail_core.session.script_outputs import ScriptOutputs
from gradientmail_core.session.shared_evaluations import SharedEvaluations
from gradientmail_core.session.shared_outputs import (
    TRAINER_FOLDERS,
    UNTOUCHED_FOLDERS,
    OutputFolders,
    elect_uploader,
    name_upload,
)
from gradientmail_core.session.stages.earlier_trainings import Recipe
from gradientmail_core.session.stages.machine_options import select_values
from gradientmail_core.session.stages.stage import Stage
from gradientmail_core.session.stopping.sigterm import TERMINATION
from gradientmail_core.tensors.batchnorm_buffers import DEFAULT_BUFFERS, BufferMode
from gradientmail_core.user_text import ENV_PREFIX, read_variable
