"""Checks that a node's tensors and settings fit the run that it joins, and takes over the run's other settings."""

from typing import TypeVar

from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.algorithms.setting_conflicts import settings_difference
from gradientmail_core.algorithms.settings_json import AlgorithmSettings
from gradientmail_core.engine.roles import Role
from gradientmail_core.engine.run import Host, Run
from gradientmail_core.engine.run_lookup import FoundRun
from gradientmail_core.engine.same_model import MAX_LINES, JoiningModel, check_same_model
from gradientmail_core.errors import ConfigurationError, MailboxUnsupported, RunMismatch, SchemaMismatch
from gradientmail_core.events import SettingsAdopted
from gradientmail_core.protocol.fragment_plan import manifest_schema
from gradientmail_core.tensors.batchnorm_buffers import keeps_statistics_local
from gradientmail_core.tensors.schema import Schema, schema_difference

S = TypeVar("S", bound=AlgorithmSettings)


def open_run(found: FoundRun, settings: DiLoCo, schema: Schema, frozen: str | None, url: str) -> Run:
    """Return the run if this node fits it; otherwise raise as :func:`check_same_run` does."""
    return Run(found.manifest, found.digest, found.layouts, check_same_run(found, settings, schema, frozen, url))


def check_same_run(found: FoundRun, settings: S, schema: Schema, frozen: str | None, url: str) -> S:
    """Check that this node's model and the settings that its script names are those of the run. Return the run's.

    ``frozen`` is the fingerprint of the parameters that are not trained. Raises :class:`SchemaMismatch` or
    :class:`RunMismatch`, which list the differences.
    """
    run_schema = manifest_schema(found.manifest)
    if run_schema.digest != schema.digest and not keeps_statistics_local(run_schema, schema):
        lines = schema_difference(schema, run_schema)
        hidden = len(lines) - MAX_LINES
        more = f"\n  and {hidden} more" if hidden > 0 else ""
        raise SchemaMismatch(
            f"The trainable tensors of this model differ from those of the run at {url}:\n  "
            + "\n  ".join(lines[:MAX_LINES])
            + more
            + "\n",
            "Build the same model on every node. For a new run, use another mailbox.",
        )
    settings = _adopt_settings(found, settings, url)
    if found.manifest.frozen_fingerprint != frozen:
        raise RunMismatch(
            f"The frozen parameters of this model differ from those of the run at {url}.",
            "Load the same base model on every node.",
        )
    return settings


async def accept_model(
    host: Host, found: FoundRun, schema: Schema, frozen: str | None, model: JoiningModel | None
) -> str | None:
    """Compare the description of ``model`` with the run's. Return the fingerprint for :func:`check_same_run`.

    That is the run's if the model is accepted. Raises :class:`RunMismatch` if it isn't.
    """
    run_schema = manifest_schema(found.manifest)
    if model is None or (run_schema.digest != schema.digest and not keeps_statistics_local(run_schema, schema)):
        return frozen
    await check_same_model(host, found.manifest, model, frozen)
    return found.manifest.frozen_fingerprint


def _adopt_settings(found: FoundRun, settings: S, url: str) -> S:
    stored = found.manifest.algorithm
    if conflicts := settings.find_conflicts(stored):
        raise RunMismatch(
            f"These settings differ from those of the run at {url}:\n  " + "\n  ".join(conflicts) + "\n",
            "Leave them out, or use the run's values. For a new run, use another mailbox.",
        )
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
    """Emit an event if this node uses other settings than in a run of its ``own``."""
    before, after = own.shared_settings(), used.shared_settings()
    adopted = [f"{name}={getattr(used, name)!r}" for name in after if before[name] != after[name]]
    if len(schema.tensors) != len(found.manifest.schema):
        adopted.append("buffers='local'")
    if adopted:
        host.emit(SettingsAdopted(tuple(adopted)))


def check_split_work(host: Host, run: Run, role: Role) -> None:
    """Raise unless this node and the run agree on whether they share a job, and the store allows it."""
    url = host.mailbox.url
    if role != "syncer" and run.splits_work != host.splits_work:
        raise RunMismatch(
            f"split_work is {host.splits_work} here, and {run.splits_work} in the run at {url}.",
            "Use the same value on every node. For a new run, use another mailbox.",
        )
    if run.splits_work and run.manifest.create_guarantee == "none":
        raise MailboxUnsupported(
            f"split_work needs a store with conditional writes, and {url} has none.",
            "Use another store (check it with gradientmail doctor), or leave split_work out.",
        )
