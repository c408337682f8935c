"""Checks that a node's tensors and settings fit the run that it joins, and takes over the run's other settings."""

from dataclasses import replace
from typing import TypeVar

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.preset import parse_preset
from gradientmail_core.algorithms.setting_conflicts import settings_difference
from gradientmail_core.algorithms.settings_json import AlgorithmSettings
from gradientmail_core.errors import ConfigurationError, OtherAlgorithm, RunMismatch
from gradientmail_core.events import SettingsAdopted
from gradientmail_core.membership.run import Host, Run
from gradientmail_core.membership.run_lookup import FoundRun
from gradientmail_core.membership.same_model import (
    JoiningModel,
    check_same_fingerprint,
    check_same_model,
    check_same_tensors,
    has_same_tensors,
    read_description,
)
from gradientmail_core.tensors.schema import Schema

S = TypeVar("S", bound=AlgorithmSettings)


def open_run(found: FoundRun, settings: DiLoCo, schema: Schema, frozen: str | None, url: str) -> Run:
    """Check that this node's model and settings fit the found run, and return that run with its own settings.

    Args:
        frozen: The fingerprint of the parameters that are not trained.
        url: The mailbox's address, for error messages.

    Raises:
        SchemaMismatch: The trainable tensors differ.
        RunMismatch: The settings or the frozen parameters differ.
    """
    run = Run(found.manifest, found.digest, found.layouts, check_same_run(found, settings, schema, frozen, url))
    return replace(run, settings=run.settings.for_job_rhythm()) if run.has_job_rhythm else run


def check_same_run(found: FoundRun, settings: S, schema: Schema, frozen: str | None, url: str) -> S:
    """Check that this node's model and explicit settings match the run, and return the run's settings.

    Args:
        frozen: The fingerprint of the parameters that are not trained.
        url: The mailbox's address, for error messages.

    Raises:
        SchemaMismatch: The trainable tensors differ. The message lists the differences.
        RunMismatch: The settings or the frozen parameters differ.
    """
    check_same_tensors(found.manifest, schema, url)
    settings = _adopt_settings(found, settings, url)
    check_same_fingerprint(found.manifest, frozen, url)
    return settings


async def accept_model(
    host: Host, found: FoundRun, schema: Schema, frozen: str | None, model: JoiningModel | None
) -> str | None:
    """Check a joining node's model against the description that the run's creator has stored.

    Args:
        frozen: The fingerprint of this node's frozen parameters.
        model: This node's description. With None, nothing is checked.

    Returns:
        The fingerprint to pass to :func:`check_same_run`: the run's if the model is accepted, so that harmless
        differences pass there too, and ``frozen`` without a ``model``.

    Raises:
        SchemaMismatch: The trainable tensors differ.
        RunMismatch: The model differs in another way that matters.
    """
    if model is None:
        return frozen
    if not has_same_tensors(found.manifest, schema):
        run_description = await read_description(host, found.manifest)
        is_mixed = run_description is not None and run_description.is_mlx != model.description.is_mlx
        check_same_tensors(found.manifest, schema, host.mailbox.url, is_mixed=is_mixed)
    await check_same_model(host, found.manifest, model, frozen)
    return found.manifest.frozen_fingerprint


def has_frozen_base(schema: Schema, frozen: str | None, model: JoiningModel | None) -> bool:
    """Return whether most of the model is frozen, as with LoRA.

    If ``model`` describes no frozen tensors, any fingerprint of frozen parameters (``frozen``) counts as yes.
    """
    if model is None or not model.description.frozen:
        return frozen is not None
    return model.description.has_frozen_base(schema.elements)


def _adopt_settings(found: FoundRun, settings: S, url: str) -> S:
    """Return ``settings`` with the shared values of the run filled in.

    Raises:
        OtherAlgorithm: The run uses another algorithm.
        RunMismatch: The script names a value that differs from the run's, or this version can't use the run's settings.
    """
    stored = found.manifest.algorithm
    if conflicts := settings.find_conflicts(stored):
        cause = f"These settings differ from those of the run at {url}:\n  " + "\n  ".join(conflicts) + "\n"
        remedy = "Leave them out, or use the run's values. For a new run, use another mailbox."
        if stored.get("name") != settings.shared_settings()["name"]:
            raise OtherAlgorithm(cause, f"{remedy} A node that names no algorithm takes the run's.", dict(stored))
        raise RunMismatch(cause, remedy)
    try:
        settings = settings.for_run(stored)
        problems = settings_difference(settings.shared_settings(), stored)
    except ConfigurationError as error:
        problems = [error.cause]
    if not problems and stored.get("fragments") != len(found.layouts):
        problems = [f"fragments: {stored.get('fragments')} in the settings, {len(found.layouts)} in the plan"]
    if problems:
        raise RunMismatch(
            f"This version can't use the settings of the run at {url}:\n  " + "\n  ".join(problems) + "\n",
            "Use the version of gradientmail that created the run. For a new run, use another mailbox.",
        )
    return settings


def report_adopted(
    host: Host, found: FoundRun, own: AlgorithmSettings, used: AlgorithmSettings, schema: Schema
) -> None:
    """Emit :class:`SettingsAdopted` if this node has taken over settings from the run that differ from its own.

    Args:
        own: The settings with which this node would have created a run.
        used: The settings that it uses in the run that it joined.
    """
    before = own.shared_settings()
    after = used.shared_settings()
    adopted = [f"{name}={getattr(used, name)!r}" for name in after if name != "preset" and before[name] != after[name]]
    if "preset" not in before and (preset := parse_preset(after)) is not None:
        adopted.insert(0, f"the preset DiLoCo.{preset.name}()")
    if len(schema.tensors) != len(found.manifest.schema):
        adopted.append("buffers='local'")
    if adopted:
        host.emit(SettingsAdopted(tuple(adopted)))
