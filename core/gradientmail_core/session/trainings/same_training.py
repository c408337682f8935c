"""Says whether two trainings are equal: in their code as it was loaded, command, model, data and settings.

Each machine describes its training in an :class:`Identity`. Only values that both descriptions have are compared. A
difference is reported by its name, such as ``"learning_rate"``, ``"--seed"`` or one of the constants below.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final, Self

from gradientmail_core.adapters.description.data_probes import find_changed_fields, may_be_same
from gradientmail_core.adapters.description.initial_weights import compare_weights, is_same_adapter
from gradientmail_core.protocol.training_records import ANY, CONTENT_OF, HASHED, Evidence, Identity, TrainingRecord
from gradientmail_core.session.trainings.machine_options import is_among

BATCH: Final = "batch size"
DATA: Final = "data"
SIZE: Final = "data's samples"
WEIGHTS: Final = "initial weights"
ADAPTER: Final = "loaded adapter"
CHECKPOINT: Final = "checkpoint"
OWN_SAVE: Final = "own save"
"""Among the circumstances if the loaded adapter is one from the trainer's own output folder."""
TRAINER: Final = "trainer"
_HELD_OUT: Final = "held-out data"
SEEDED: Final = frozenset({DATA, SIZE, WEIGHTS, _HELD_OUT, f"{_HELD_OUT}'s samples"})
"""The differences that other random numbers can cause in a script that sets no seed."""
_MLX_LM: Final = "mlx-lm"
_SEEDS: Final = "seed data_seed random_seed manual_seed"
_SCHEDULE: Final = ("length", "learning_rate", "schedule", "scheduler", "warm-up")
"""Settings that scripts compute from their number of processes."""
_FIXED: Final = (TRAINER, "length", f"{_HELD_OUT}'s samples", SIZE)
"""Settings that define the job. Others come from objects that a training may change, and a checkpoint restore."""
MERGE_ROUNDING: Final = 0.1
"""How far two machines' copies of an earlier training's adapter may be apart, with room. One may lack a merge."""


class Comparison:
    """The differences between this machine's training and a stored one.

    Args:
        own: The description of this machine's training.
        other: The stored description. If only one of the two is from mlx-lm, both are reduced to their common part.
    """

    def __init__(self, own: Identity, other: Identity) -> None:
        self._is_mixed = are_mixed(own, other)
        if self._is_mixed:
            own, other = map(_keep_common, (own, other))
        if other.evidence is None:
            own = replace(own, evidence=None)
        self._own = own
        self._other = other
        self._here = own.evidence or Evidence()
        self._there = other.evidence or Evidence()
        self._is_same_start = (own.step, own.is_resumed) == (other.step, other.is_resumed)
        self._is_rescaled = own.processes != other.processes
        self._is_other_machine = self._is_rescaled or self._here.machine != self._there.machine

    @classmethod
    def of_record(cls, own: Identity, record: TrainingRecord) -> Self:
        """Return the comparison with a stored record, of any format.

        Up to format 12, options and details were stored in other forms. So only the digest of such a command counts.
        """
        other = record.identity
        if record.start is None:
            other = replace(other, details={})
        if record.start is None and other.evidence and own.evidence:
            command = replace(own.evidence.command, code=other.evidence.command.code)
            if own.command != other.command:
                command = replace(command, options={**command.options, "the command": ""})
            other = replace(other, evidence=replace(other.evidence, command=command))
        return cls(own, other)

    def list_differences(self) -> list[str]:
        """Return the names of all that makes the stored training another one."""
        code = compare_values(self._here.command.code, self._there.command.code)
        names = [*code, *self.compare_options(), *self._compare_settings(), *self._compare_data()]
        names += [name for name in self._compare_details() if not self._may_be_drawn(name)]
        names += [name for name, is_certain in self._compare_weights() if is_certain]
        return list(dict.fromkeys(names))

    def list_doubts(self) -> list[str]:
        """Return the names of differences that the script or the machine may have caused, such as a drawn seed.

        They keep no machine out of an unfinished training. But the user may have meant them, so they count before a
        finished model is handed out, and in the choice among unfinished trainings.
        """
        names = [name for name in self._compare_details() if self._may_be_drawn(name)]
        names += self.compare_configurations()
        names += [name for name, is_certain in self._compare_weights() if not is_certain]
        if self._here.command.batch != self._there.command.batch:  # a loop may accumulate by itself
            names.append(BATCH)
        if self._other.is_resumed and not self._own.is_resumed:
            names.append(CHECKPOINT)
        return [TRAINER] if self._is_mixed else names

    def compare_configurations(self) -> list[str]:
        """Return the changed files of settings that the script opens by itself."""
        return compare_values(self._here.command.configurations, self._there.command.configurations)

    def compare_options(self) -> Iterator[str]:
        """Yield the options of the commands that differ. Paths count by the content of their files."""
        own = self._here.command
        other = self._there.command
        data = (self._here.data, self._there.data)
        is_stream = bool(data[0] and data[1] and data[0].fields.keys().isdisjoint(data[1].fields))
        for label in {**own.options, **other.options}:
            if label in own.addresses and own.addresses[label] == other.addresses.get(label):
                continue
            is_same_text = own.options.get(label) == other.options.get(label)
            here = own.paths.get(label)
            there = other.paths.get(label)
            if here is None or there is None or here.is_output or there.is_output:
                if not is_same_text:
                    yield label
            elif None in data and "length" in self._own.settings:  # each machine may have files of its own
                continue
            # Further files are outputs or caches, or else the data's size shows them. But a stream has no size.
            elif there.find_extra(here) or (is_stream and here.find_extra(there)):
                yield CONTENT_OF + label if is_same_text else label

    def _compare_settings(self) -> Iterator[str]:
        """Yield the main settings that differ, such as the length, the learning rate or the samples in a step."""
        own = self._own
        other = self._other
        for name in compare_values(own.settings, other.settings):
            is_restored = not self._is_same_start and name not in _FIXED
            has_own_data = name == SIZE and None in (self._here.data, self._there.data)
            if not (is_restored or has_own_data or (self._is_rescaled and name in _SCHEDULE)):
                yield name

        circumstances = compare_values(own.circumstances, other.circumstances)
        if not self._is_other_machine:
            yield from (
                name for name in circumstances if name == _HELD_OUT or (name == "layers" and self._is_same_start)
            )
        # The same command may fit its batch to the machine.
        is_fitted = self._is_rescaled or (self._is_other_machine and own.command == other.command)
        is_hidden = BATCH not in own.circumstances and "length" in own.settings.keys() & other.settings.keys()
        has_other_options = is_hidden and self._here.command.batch != self._there.command.batch
        if (BATCH in circumstances or has_other_options) and not is_fitted:
            yield BATCH

    def _compare_details(self) -> list[str]:
        """Return the minor hyperparameters that differ, unless other libraries or a checkpoint may have set them."""
        if self._is_other_machine or not self._is_same_start:
            return []
        return compare_values(self._own.details, self._other.details)

    def _may_be_drawn(self, detail: str) -> bool:
        """Return whether a hyperparameter is a seed, or looks like a random name."""
        return is_among(detail, _SEEDS) or self._own.details[detail].startswith(2 * HASHED)

    def _compare_data(self) -> Iterator[str]:
        """Yield ``DATA`` if the samples differ, unless one script could have made both from equal files."""
        own = self._here.data
        other = self._there.data
        if own is None or other is None or not find_changed_fields(own, other):
            return
        if not may_be_same(own, other, is_other_machine=self._is_other_machine):
            yield DATA

    def _compare_weights(self) -> Iterator[tuple[str, bool]]:
        """Yield how the initial weights differ, and whether that surely makes another training.

        A new head or adapter, and weights that were drawn without a seed, don't differ. Those of a checkpoint aren't
        compared with those of another step.
        """
        own = self._here.weights
        other = self._there.weights
        kinship = compare_weights(own, other)
        origins = {own.origin, other.origin}
        if self._is_same_start and kinship in ("tuned", "unrelated"):
            if kinship == "tuned" or origins & {"loaded", "trained"} or self._own.step:
                is_own_save = self._own.is_resumed and not self._own.step  # or any other checkpoint without a step
                yield WEIGHTS, not is_own_save
            elif origins == {"seeded"} and not self._is_other_machine:
                yield WEIGHTS, False

        # For mlx-lm, a checkpoint is only an adapter, after which all steps follow.
        if self._own.settings.get(TRAINER) != _MLX_LM and (self._own.is_resumed or self._other.is_resumed):
            return
        if own.adapter and other.adapter and not is_same_adapter(own.adapter, other.adapter):
            is_near = is_same_adapter(own.adapter, other.adapter, MERGE_ROUNDING)
            # Only one machine needs the file.
            yield ADAPTER, any(own.adapter) and not (is_near or OWN_SAVE in self._own.circumstances)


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
    """Return the part of ``identity`` that mlx-lm and PyTorch can compare: its length in steps.

    The run compares their models later, and the job their data and optimizers.
    """
    length = identity.settings.get("length", "")
    return Identity({"length": length} if length.endswith(" steps") else {})  # mlx-lm has no epochs
