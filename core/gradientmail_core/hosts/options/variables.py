"""The variables that hosts get: the run's settings, the store's credentials, and those that the user names.

Special cases (Hosts):

* ``--env NAME`` also finds a value in ``.env``, and ``HF_TOKEN`` after ``hf auth login``. ``WANDB_MODE`` and
  ``WANDB_DISABLED`` are always sent. Values travel inside the ssh connection, and aren't stored on the host.
* A host has the variables of your login there, but not its conda environment or ``PYTHONPATH``. ``--env`` overrides
  them, for the installation, the script and ``--when-done``.
* A host stops if Python code or a Hydra file reads a variable that only your computer has, unless it is a key or
  describes the machine. Other uses aren't noticed.
* A bucket's temporary keys aren't renewed on the hosts.
"""

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.hosts.options.stored_variables import find_stored_value, read_dotenv
from gradientmail_core.launcher.startup.gradientmail_hooks import OLDER_SEEDS
from gradientmail_core.mailbox.aws_profile import read_endpoint_variable
from gradientmail_core.mailbox.secret import read_literal_secret
from gradientmail_core.mailbox.urls import (
    AZURE_SCHEMES,
    GOOGLE_SCHEMES,
    S3_URL_PARSERS,
    find_profile_variables,
    find_scheme,
    parse_s3_url,
)
from gradientmail_core.utils.launch_environment import START
from gradientmail_core.utils.user_text import ENV_PREFIX, clean_text, read_variable

OF_THIS_MACHINE: Final = tuple(
    ENV_PREFIX + name for name in ("MAILBOX", "NODE", "ROLE", "THREADS", "PREEMPTION_FILE", "SECRET")
)
"""These settings describe one machine, so hosts don't inherit them."""
SWITCHES: Final = ("PYTHONHASHSEED", "WANDB_MODE", "WANDB_DISABLED")
"""Without these, a host would order a set differently, or ask for a login that the user has turned off."""
_NOT_OF_TRAINING: Final = re.compile(
    r"(_|CUDA_|NCCL_|OMP_|MKL_|OPENBLAS_|(PY)?TORCH_|HF_|TRANSFORMERS_|TOKENIZERS_|WANDB_|GRADIENTMAIL_|AWS_|PYTHON)"
    r"|(CONDA_|VIRTUAL_ENV|SLURM_|SSH_|XDG_|LD_|LC_)|(TERM|TMPDIR|DISPLAY|LANG|HOSTNAME)$|.*(TOKEN|KEY|SECRET|PASSWORD)$"
)
"""These describe a machine or hold a key. Without them, a script trains the same, or fails by itself."""
_S3: Final = re.compile(r"AWS_(ENDPOINT_URL(_S3)?|(DEFAULT_)?REGION|EC2_METADATA_DISABLED)$")
_AZURE: Final = re.compile(r"AZURE_(STORAGE_\w+|CLIENT_ID|CLIENT_SECRET|TENANT_ID)$")
_GOOGLE: Final = re.compile(r"GOOGLE_(SERVICE_ACCOUNT_KEY|CLOUD_PROJECT)$|STORAGE_EMULATOR_HOST$")
_AWS_CHOICES: Final = ("AWS_ACCESS_KEY_ID", "AWS_PROFILE", "AWS_DEFAULT_PROFILE", "AWS_SHARED_CREDENTIALS_FILE")
"""With one of these, the user has chosen the key. Without, it is the default one, which may open a whole account."""
_OWN_ROLES: Final = ("iam-role", "container-role")
"""Keys from these sources belong to this machine, and expire within hours. A host uses its own role."""


class Credentials(NamedTuple):
    """The keys and settings with which a host opens the run's mailbox.

    Attributes:
        variables: Environment variables, by name.
        files: The contents of key files, by the name of the variable that must point to each file.
        remedy: How to choose a key for the hosts, if the bucket needs one and the user has chosen none.
    """

    variables: dict[str, str]
    files: dict[str, str]
    remedy: str | None = None


def parse_env_options(texts: Sequence[str], environment: Mapping[str, str]) -> dict[str, str]:
    """Parse the values of ``--env``, and return the variables by name.

    ``NAME=VALUE`` gives the value, and a plain ``NAME`` takes it from ``environment``. One that isn't set there
    may be in the current folder's ``.env``, or be the token of ``hf auth login``.

    Raises:
        ConfigurationError: If a name is malformed, or a plain name isn't set.
    """
    named = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not name.isidentifier():
            raise ConfigurationError("--env needs the name of a variable.", "Write --env NAME, or --env NAME=VALUE.")
        if not equals and name in environment:
            value = environment[name]
        elif not equals and (stored := find_stored_value(name, environment, Path.cwd())) is not None:
            value = stored
        elif not equals:
            shown = name if name.isupper() else "a variable"  # it may be a key, from --env $NAME
            raise ConfigurationError(f"--env names {shown}, but that isn't set.", "Export it, and give only its name.")
        named[name] = value
    return named


def select_settings(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that every host inherits, with ``PYTHONHASHSEED`` 0 by default.

    These are the ``GRADIENTMAIL_*`` settings that aren't specific to one machine, and a few switches such as
    ``WANDB_MODE``.
    """
    names = [name for name in environment if name.startswith(ENV_PREFIX) or name in (*SWITCHES, OLDER_SEEDS, START)]
    return {"PYTHONHASHSEED": "0"} | {name: environment[name] for name in names if name not in OF_THIS_MACHINE}


def list_withheld(environment: Iterable[str], left_out: Sequence[str]) -> list[str]:
    """Return the sorted names of this computer's variables that could affect a training.

    A host stops if its script reads one of them that it didn't get. Variables that describe the machine or hold a key
    don't count.

    Args:
        environment: The names of this computer's variables.
        left_out: The paths that hosts don't get. The variables in ``.env`` files among them count too.
    """
    names = set(environment)
    for path in left_out:
        if path.endswith(".env"):
            names.update(read_dotenv(Path(path)))
    return sorted(name for name in names if name.isidentifier() and not _NOT_OF_TRAINING.match(name))


def collect_credentials(url: str, environment: Mapping[str, str]) -> Credentials:
    """Return the credentials that the user has chosen for the mailbox at ``url``, and the run's secret, for a host."""
    scheme = find_scheme(url)
    variables: dict[str, str] = {}
    paths: dict[str, str] = {}
    remedy = None
    if scheme in S3_URL_PARSERS:
        is_chosen = any(read_variable(name, environment) for name in _AWS_CHOICES)
        variables, paths = _read_aws_profile(with_key=is_chosen)
        if not is_chosen:
            remedy = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or name a profile with AWS_PROFILE"
        variables |= _select(_S3, environment) | find_profile_variables(url, environment)
        if scheme == "s3" and parse_s3_url(url).endpoint_url is None and not read_endpoint_variable(variables):
            variables["AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"] = "true"  # a host's own profile may name another store
    elif scheme in AZURE_SCHEMES:
        variables = _select(_AZURE, environment)
        paths = {"SSL_CERT_FILE": environment.get("SSL_CERT_FILE", "")}
    elif scheme in GOOGLE_SCHEMES:
        from gradientmail_core.mailbox.objectstore.google_credentials import GCLOUD_FILE, VARIABLE

        variables = _select(_GOOGLE, environment)
        paths = {name: environment.get(name, "") for name in ("SSL_CERT_FILE", "GOOGLE_SERVICE_ACCOUNT", VARIABLE)}
        if not (paths[VARIABLE] or paths["GOOGLE_SERVICE_ACCOUNT"] or "GOOGLE_SERVICE_ACCOUNT_KEY" in variables):
            remedy = f"set {VARIABLE} to a key's file, or to your login's, {GCLOUD_FILE}"

    paths = {name: os.path.expanduser(clean_text(path)) for name, path in paths.items()}
    files = {name: Path(path).read_text("utf-8") for name, path in paths.items() if os.path.isfile(path)}
    if secret := read_literal_secret(None, environment):
        files[ENV_PREFIX + "SECRET"] = secret
    return Credentials(variables, files, remedy)


def _read_aws_profile(*, with_key: bool) -> tuple[dict[str, str], dict[str, str]]:
    """Return the AWS key and region that are in use here, so that the file with all profiles needn't be sent.

    The key of this machine's own role is left out.

    Returns:
        The variables for the key and the region, and ``{"AWS_CA_BUNDLE": path}``, whose path may be empty.
    """
    from botocore.session import Session

    session = Session()
    variables = {"AWS_DEFAULT_REGION": session.get_config_variable("region")}
    credentials = session.get_credentials() if with_key else None
    if credentials is not None and credentials.method not in _OWN_ROLES:
        key = credentials.get_frozen_credentials()
        variables["AWS_ACCESS_KEY_ID"] = key.access_key
        variables["AWS_SECRET_ACCESS_KEY"] = key.secret_key
        variables["AWS_SESSION_TOKEN"] = key.token
    paths = {"AWS_CA_BUNDLE": session.get_config_variable("ca_bundle") or ""}
    return {name: value for name, value in variables.items() if value}, paths


def _select(pattern: re.Pattern[str], environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables whose names match the pattern."""
    return {name: value for name, value in environment.items() if pattern.match(name)}
