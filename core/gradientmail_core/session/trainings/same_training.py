"""Compares the descriptions of two trainings, and gives each difference a weight, by the five sentences of the rule.

Each machine describes its training in an :class:`Identity`, which has these parts:

* *settings*: the main ones, such as the length and the learning rate.
* *details*: all other hyperparameters.
* *circumstances*: values that may change with the machine, such as the batch size and a digest of the layers.
* *evidence*: the command in detail, and samples of the weights and the data. Only launched commands have it, that is
  under ``gradientmail run`` or with ``on=``.

A difference is reported by its name, such as ``"learning_rate"``, ``"--seed"`` or one of the constants below.
"""

import math
from collections.abc import Iterator, Mapping
from enum import IntEnum, auto
from functools import cached_property
from itertools import repeat
from typing import Final

from gradientmail_core.adapters.description.data_probes import find_changed_fields, may_be_same
from gradientmail_core.adapters.description.initial_weights import ROUNDING, compare_weights, is_same_adapter
from gradientmail_core.compat.older_commands import complete_command, was_machine_option
from gradientmail_core.engine.same_model import Difference
from gradientmail_core.protocol.training_records import ANY, CONTENT_OF, HASHED, Content, Evidence, Identity
from gradientmail_core.session.trainings.machine_options import CHECKPOINTS, encode_value, is_among

BATCH: Final = "batch size"
DATA: Final = "data"
SIZE: Final = "data's samples"
ADAPTER: Final = "loaded adapter"
OWN_SAVE: Final = "own save"
"""Among the circumstances if the loaded adapter is one from the trainer's own output folder."""
COMMAND: Final = "command"
TRAINER: Final = "trainer"
NO_FILES: Final = Content(is_output=True)
_MLX_LM: Final = "mlx-lm"
_SEEDS: Final = "seed data_seed random_seed manual_seed"
_SCHEDULE: Final = ("length", "learning_rate", "schedule", "scheduler", "warm-up")
"""Settings that scripts compute from their number of processes, and change to continue a finished job."""
_FIXED: Final = ("trainer", "length", "held-out data's samples", SIZE)
"""Settings that define the job. Others come from objects that a training may change, and a checkpoint restore."""
SIZE_TOLERANCE: Final = 0.1
"""The share by which equal datasets may differ in size. Packing makes a few rows more or fewer in another order."""
UNRELATED: Final = 0.5
"""The relative distance from which weights count as unrelated. Two random initializations are 1.4 apart."""
MERGE_ROUNDING: Final = 0.1
"""How far two machines' copies of an earlier training's adapter may be apart, with room. One may lack a merge."""
DRAWN_TENSORS: Final = 2
"""How many frozen tensors may differ by chance. An added token gets a random row in the embedding and in the head."""


class Change(IntEnum):
    """The weight of a difference between two trainings, from the lightest to the heaviest.

    Attributes:
        MACHINE: It is known to be the machine's, or another path to equal files. It never counts (sentences 2 and 3).
        PRODUCT: Files differ that the commands have written themselves, for example in an earlier training.
        EDIT: It may be harmless (sentence 4): an edited source file, or another path with nothing to read.
        CHANCE: It may be harmless: the script may have drawn the value, or loaded what it had saved itself.
        FILES: It may be harmless: changed files that may be inputs, or earlier outputs.
        OTHER: It makes another training (sentence 1).
    """

    MACHINE = auto()
    PRODUCT = auto()
    EDIT = auto()
    CHANCE = auto()
    FILES = auto()
    OTHER = auto()


class Comparison:
    """The differences between this machine's training and a stored one. :meth:`select` lists them by their weight.

    Some values differ although the user has changed nothing. So their weight depends on what else differs: after an
    edit the user is taken to be the cause, and otherwise the machine or chance.

    Args:
        own: The description of this machine's training.
        other: The stored description. If only one of the two is from mlx-lm, both are reduced to their common part.

    Attributes:
        has_evidence: Whether both have evidence. If not, a command is one digest, and any change in it is an edit.
        other_options: The options that count, and have another value or files with other content.
        is_edited: Whether the user has changed an option, an input file or the code.
        is_restored: Whether only a checkpoint separates two equal commands.
    """

    def __init__(self, own: Identity, other: Identity) -> None:
        if are_mixed(own, other):
            own, other = map(_keep_common, (own, other))
        self.own = own
        self.other = other
        both = own.evidence and other.evidence and (own.evidence, other.evidence)
        self.has_evidence = both is not None
        self._here, self._there = both or (Evidence(), Evidence())

        data = (self._here.data, self._there.data)
        # A stream has no samples to compare, so only its files show another dataset.
        self._is_stream = bool(data[0] and data[1] and data[0].fields.keys().isdisjoint(data[1].fields))
        self._stored, unknown = complete_command(self._there.command, self._here.command, own.command == other.command)
        self._options = dict.fromkeys(unknown, Change.EDIT) | dict(self._weigh_options())
        self._edits = compare_values(self._here.command.code, self._stored.code)
        if not self.has_evidence and own.command != other.command:
            self._edits = [COMMAND]

        self.other_options = [label for label, change in self._options.items() if change is Change.OTHER]
        self.is_edited = bool(self.other_options or self._edits)
        self._may_have_other_inputs = self.is_edited or Change.FILES in self._options.values()
        self._is_same_start = (own.step, own.is_resumed) == (other.step, other.is_resumed)
        self.is_restored = not self._is_same_start and not self.is_edited
        self._is_other_machine = (own.processes, self._here.machine) != (other.processes, self._there.machine)
        # Scripts compute some settings from their number of processes.
        self._is_rescaled = own.processes != other.processes and not self.is_edited
        self._circumstances = compare_values(own.circumstances, other.circumstances)

    # -- 1. The same model, data and options continue a training, and anything else begins a new one. -------------

    def select(self, *changes: Change) -> list[str]:
        """Return the names of the differences that have one of these weights."""
        return [name for name, change in self._differences.items() if change in changes]

    @cached_property
    def _differences(self) -> dict[str, Change]:
        """The weight of each difference, by its name. If several parts have one name, the heaviest counts."""
        parts: list[tuple[str, Change | None]] = [
            *self._options.items(),
            *zip(self._edits, repeat(Change.EDIT)),
            *zip(compare_values(self.own.settings, self.other.settings), repeat(Change.MACHINE)),
            *zip(self.compare_settings(), repeat(Change.OTHER)),
            *((name, self._weigh_detail(name)) for name in self.compare_details()),
            *((name, self._weigh_circumstance(name)) for name in self._circumstances),
            *self._weigh_batch(),
            *self._weigh_data(),
            ("initial weights", self._weigh_initial_weights()),
            (ADAPTER, self._weigh_adapter()),
            ("GPUs or libraries", Change.MACHINE if self._is_other_machine else None),
            ("checkpoint", None if self._is_same_start else Change.MACHINE),
        ]
        weights: dict[str, Change] = {}
        for name, change in parts:
            if change is not None:
                weights[name] = max(change, weights.get(name, change))
        return weights

    def compare_settings(self, *, may_extend: bool = False) -> list[str]:
        """Return the names of the main settings that differ, such as the length or the learning rate.

        The sizes of datasets may differ by a tenth. The length and the schedule may differ if the same command runs
        with another number of processes.

        Args:
            may_extend: Also accept another length and schedule if this training is the longer one.
        """
        is_longer = may_extend and _read_number(self.own, "length") > _read_number(self.other, "length")

        def is_explained(name: str) -> bool:
            if name.endswith("samples"):
                sizes = (_read_number(self.own, name), _read_number(self.other, name))
                return math.isclose(*sizes, rel_tol=SIZE_TOLERANCE)
            return name in _SCHEDULE and (self._is_rescaled or is_longer)

        return [name for name in compare_values(self.own.settings, self.other.settings) if not is_explained(name)]

    def compare_details(self) -> list[str]:
        """Return the names of all minor hyperparameters that differ, whatever their weight.

        Up to format 10, values were stored as Python prints them. So the stored ones may also match after encoding.
        """
        own = self.own.details
        other = self.other.details
        names = compare_values(own, other)
        return [name for name in names if own[name] != encode_value(other[name].replace("(", "[").replace(")", "]"))]

    def compare_minor(self) -> list[str]:
        """Return the names of all differences in details, circumstances and command digest, whatever their weight."""
        names = self.compare_details() + self._circumstances
        return [*names, COMMAND] if self.own.command != self.other.command else names

    def _weigh_data(self) -> Iterator[tuple[str, Change]]:
        """Yield how the samples differ. If an unedited command could have made both from equal files, only in size."""
        own = self._here.data
        other = self._there.data
        if own is None or other is None or self._is_stream:
            return
        is_resized = SIZE in compare_values(self.own.settings, self.other.settings)
        if not is_resized and not find_changed_fields(own, other):
            return
        if self._may_have_other_inputs or not may_be_same(own, other, is_other_machine=self._is_other_machine):
            yield DATA, Change.OTHER
        else:
            yield (SIZE, Change.OTHER) if is_resized else (DATA, Change.MACHINE)

    def is_other_model(self, refusals: list[Difference], frozen: int) -> bool:
        """Return whether the user has chosen another model, given the reasons for which the run would refuse this one.

        With an unedited command, another machine or a few randomly drawn frozen tensors may be the cause instead. Then
        this is False, and the run refuses the machine with that cause. A new training would hide it, and lose the old
        steps.

        Args:
            refusals: The fatal differences between this model and the run's.
            frozen: The number of this model's frozen tensors.
        """
        are_frozen = all(refusal.text.startswith("frozen") for refusal in refusals)
        is_drawn = are_frozen and len(refusals) <= DRAWN_TENSORS < frozen
        return bool(refusals) and (self._may_have_other_inputs or not (is_drawn or self._is_other_machine))

    # -- 2. Every option counts, unless it is known to belong to the machine. -------------------------------------

    def _weigh_options(self) -> Iterator[tuple[str, Change]]:
        """Yield the options of the commands that differ. ``machine_options.py`` has said which are the machine's."""
        own = self._here.command
        other = self._stored
        has_own_data = self._here.data is None and "length" in self.own.settings  # each machine may have other files
        other_files = Change.FILES if has_own_data else Change.OTHER
        labels = {**own.options, **other.options}
        for label in labels:
            here = own.paths.get(label, NO_FILES)
            there = other.paths.get(label, NO_FILES)
            if own.options.get(label) == other.options.get(label):
                if here.all_files != there.all_files:
                    yield CONTENT_OF + label, self._weigh_content(here, there, other_files)
            elif label in own.paths and label in other.paths:
                yield label, self._weigh_other_path(here, there, other_files)
            elif label in own.options and label in other.options:
                yield label, Change.OTHER
            else:  # only one has the option, and it may name an output or a checkpoint
                content = own.paths.get(label) or other.paths.get(label)
                is_no_input = content is not None and (not content.files or (self.own.is_resumed and content.is_file))
                yield label, Change.EDIT if is_no_input else Change.OTHER
        for label in {**own.machine_options, **other.machine_options}:
            if label not in labels and own.machine_options.get(label) != other.machine_options.get(label):
                yield label, Change.MACHINE

    def _weigh_batch(self) -> Iterator[tuple[str, Change]]:
        """Yield a difference in the samples of a step. Its factors, such as the accumulation, are the machine's.

        If the trainer doesn't show that number, the product of the command's options for it counts instead.
        """
        own = self.own
        other = self.other
        has_other_product = self._here.command.batch != self._stored.batch
        change = Change.OTHER
        if self._is_rescaled:
            change = Change.CHANCE if has_other_product else Change.MACHINE

        is_unexplained = own.command != other.command or not self._is_other_machine
        if BATCH in self._circumstances and is_unexplained and self.has_evidence:
            yield BATCH, change
        elif has_other_product and "length" in own.settings.keys() & other.settings.keys():  # a loop: after split()
            # An option that only one command has may just repeat its default.
            are_all_given = self._here.command.machine_options.keys() == self._stored.machine_options.keys()
            if BATCH not in own.circumstances:
                yield "the options for the batch", change
            elif are_all_given and own.processes == other.processes:  # the loop may accumulate by itself
                yield "the options for the batch", Change.CHANCE

    # -- 3. Files, folders and loaded weights count by their content, wherever they are. --------------------------

    def _weigh_content(self, here: Content, there: Content, other_files: Change) -> Change:
        """Return the weight of changed files at one path. ``other_files`` is that of a changed input."""
        if not (here.find_extra(there) or there.find_extra(here)):
            return Change.PRODUCT
        if here.is_output or there.is_output:
            return Change.MACHINE
        if not there.find_extra(here):
            # Further files are outputs or caches, or else the data's size shows them. But a stream has no size.
            return Change.FILES if self._is_stream else Change.MACHINE
        is_input = (here.is_file or self._is_stream) and not self.own.is_resumed
        return other_files if is_input else Change.FILES

    def _weigh_other_path(self, here: Content, there: Content, other_files: Change) -> Change:
        """Return the weight of an option that leads to another path. ``other_files`` is that of another input."""
        extras = [here.find_extra(there), there.find_extra(here)]
        if (here.files or there.files) and not any(extras):
            return Change.MACHINE
        is_part = not all(extras) and not self._is_stream  # one machine also has a cache there
        return Change.EDIT if is_part or not (here.files and there.files) else other_files

    def _weigh_initial_weights(self) -> Change | None:
        """Return the weight of other initial weights, or None if they are equal, random or from different steps.

        They make another training if they were loaded from elsewhere, or if the user may have chosen them. A new head
        or adapter, and weights that were drawn without a seed, don't count.
        """
        kinship = (
            compare_weights(self._here.weights, self._there.weights) if self.has_evidence else self._find_kinship()
        )
        if kinship == "equal" or not self._is_same_start:
            return None
        is_renamed = "base model" in self._circumstances
        if kinship == "unknown":
            return Change.OTHER if is_renamed and self.is_edited else None

        origins = {self._here.weights.origin, self._there.weights.origin}
        is_loaded = "loaded" in origins or (is_renamed and (kinship == "tuned" or "added" not in origins))
        is_seeded = origins == {"seeded"} and not self._is_other_machine
        is_reproducible = kinship == "tuned" or is_seeded or "trained" in origins
        if is_loaded or (is_reproducible and self._may_have_other_inputs):
            return Change.CHANCE if self.own.is_resumed else Change.OTHER
        # A checkpoint that brings no step is just another model.
        names_checkpoint = any(is_among(label.lstrip("-"), CHECKPOINTS) for label in self._options)
        return Change.CHANCE if is_reproducible or names_checkpoint else None

    def _find_kinship(self) -> str:
        """Without evidence, return "tuned" if the few recorded weights are near, but not equal. Otherwise "equal"."""
        own = self.own.weights
        other = self.other.weights
        distance = math.dist(own, other) / (math.hypot(*own) or 1.0) if len(own) == len(other) else math.inf
        return "tuned" if ROUNDING < distance < UNRELATED else "equal"

    def _weigh_adapter(self) -> Change | None:
        """Return the weight of another LoRA adapter at the start, or None unless a loaded one differs.

        A machine continues an unfinished training without an adapter, or with one from its own output folder.
        """
        # A checkpoint has a step or an optimizer. For mlx-lm, it is only an adapter, after which all steps follow.
        if self.own.settings.get(TRAINER) != _MLX_LM and (self.own.is_resumed or self.other.is_resumed):
            return None
        own = self._here.weights
        other = self._there.weights
        is_loaded = any(own.adapter)
        may_continue = OWN_SAVE in self.own.circumstances or not (is_loaded or self.is_edited)
        if own.adapter and other.adapter:
            is_other = not is_same_adapter(own.adapter, other.adapter)
            may_continue |= not self._may_have_other_inputs and is_same_adapter(
                own.adapter, other.adapter, MERGE_ROUNDING
            )
        else:
            is_other = is_loaded and (not self._is_same_start or compare_weights(own, other) in ("tuned", "unrelated"))
        if not is_other:
            return None
        return Change.CHANCE if may_continue else Change.OTHER

    # -- 4. A change that may be harmless continues a training, but gets no finished model. -----------------------

    def _weigh_detail(self, name: str) -> Change:
        """Return the weight of a minor hyperparameter. Other libraries have other defaults, and seeds may be drawn."""
        if self.is_edited:
            return Change.OTHER
        if self._is_other_machine:
            return Change.MACHINE
        is_generated_name = self.own.details[name].startswith(2 * HASHED)
        return Change.CHANCE if is_generated_name or is_among(name, _SEEDS) or not self.has_evidence else Change.OTHER

    def _weigh_circumstance(self, name: str) -> Change:
        """Return the weight of a value that may change with the machine or the day, such as a digest of the layers."""
        if not self.has_evidence:
            return Change.OTHER if self.is_edited else Change.MACHINE
        if self._is_other_machine:
            return Change.MACHINE
        if name == "layers":
            return Change.OTHER if self.is_edited else Change.CHANCE
        return Change.OTHER if name == "held-out data" and self._may_have_other_inputs else Change.MACHINE

    def drop_restored(self, names: list[str]) -> list[str]:
        """Return the differences ``names`` without those that loading a checkpoint explains.

        If only a checkpoint separates two equal commands, it may have restored any setting or detail, such as the
        learning rate. Only the trainer, the length and the sizes of the data must still match.
        """
        changeable = {*self.own.settings, *self.own.details}.difference(_FIXED) if self.is_restored else set()
        return [name for name in names if name not in changeable]

    # -- 5. While machines train, a command that differs only in options without a visible effect joins them. -----

    def list_joinable(self) -> Iterator[str]:
        """Yield the names of the differences in spite of which a machine may join others that train.

        These are the options themselves, while an effect of theirs is a further difference. If the data is a stream, a
        text or a file may choose another dataset unseen, so only numbers are among them.
        """
        commands = (self._here.command, self._stored)
        for label in self.other_options:
            names_files = any(label.removeprefix(CONTENT_OF) in command.paths for command in commands)
            is_text = any(command.options.get(label, "").startswith(HASHED) for command in commands)
            if was_machine_option(label) and not names_files:
                yield from (label, label.removeprefix("--"))  # also as a hyperparameter, as released programs may
            elif not (self._is_stream and (names_files or is_text)):
                yield label
        if not self.is_edited:
            yield DATA  # each machine may have data of its own
            if not any(self._there.weights.adapter):
                yield ADAPTER  # the script has found what it has saved since


def compare_values(own: Mapping[str, str], other: Mapping[str, str]) -> list[str]:
    """Return the names whose values differ between two mappings.

    Only names that both have count, because libraries add and drop some. :data:`ANY` equals every value.
    """
    return [name for name, value in own.items() if value != ANY and other.get(name, ANY) not in (value, ANY)]


def are_mixed(own: Identity, other: Identity) -> bool:
    """Return whether one of two trainings uses mlx-lm, and the other a trainer for PyTorch."""
    trainers = {identity.settings.get(TRAINER, "loop") for identity in (own, other)}
    return len(trainers) == 2 and _MLX_LM in trainers and "loop" not in trainers


def _keep_common(identity: Identity) -> Identity:
    """Return ``identity`` reduced to what means the same in mlx-lm and PyTorch: data size, length in steps, and start.

    The run compares their models later, and the job their optimizers.
    """
    settings = {SIZE: identity.settings.get(SIZE, ANY)}
    if (length := identity.settings.get("length", "")).endswith(" steps"):  # mlx-lm has no epochs
        settings["length"] = length
    other_machine = Evidence(machine=identity.settings[TRAINER])
    return Identity(settings, step=identity.step, is_resumed=identity.is_resumed, evidence=other_machine)


def _read_number(identity: Identity, name: str) -> float:
    """Return the number with which the setting ``name`` begins, such as 30 for ``30 steps``, or NaN without one."""
    try:
        return float(identity.settings[name].partition(" ")[0])
    except (KeyError, ValueError):
        return math.nan
