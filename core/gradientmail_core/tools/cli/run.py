"""``gradientmail run URL -- COMMAND``: turns the flags into environment variables, and starts the user's command."""

import os
import shlex
import sys
from collections.abc import Mapping
from typing import Annotated, Final, Literal

from cyclopts import Group, Parameter

from gradientmail_core.algorithms.choices import find_algorithm
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.hosts.files.project import check_project
from gradientmail_core.hosts.options.host_request import HostRequest
from gradientmail_core.hosts.options.project_options import add_project_options, read_project_hosts
from gradientmail_core.hosts.options.settings import MachineSettings, Settings, parse_hosts, split_list
from gradientmail_core.hosts.options.variables import parse_env_options
from gradientmail_core.job.checks import STORED_MODE, choose_splitting, find_obstacle
from gradientmail_core.launcher.next_machine import describe_next_machine
from gradientmail_core.launcher.process import WITHOUT_ENVIRONMENT, become, find_program
from gradientmail_core.launcher.startup.gradientmail_hooks import OLDER_SEEDS
from gradientmail_core.launcher.store_check import check_store
from gradientmail_core.mailbox.urls import clean_address, find_profile_variables, find_scheme, warn_of_bucket_name
from gradientmail_core.protocol.heartbeats_and_node_timeouts import LEASE_TIMEOUT
from gradientmail_core.protocol.node_names import check_node_id
from gradientmail_core.session.runtime.environment_variables import (
    SPLIT_WORK,
    algorithm_from_env,
    read_switch,
    resolve_lease_timeout,
    resolve_min_nodes,
    resolve_role,
    resolve_split_work,
)
from gradientmail_core.session.runtime.signals.sigterm import read_grace
from gradientmail_core.session.trainings.start import encode_start, find_command_seeds
from gradientmail_core.tools.cli.shared_options import ONLY_CHOICES, Positive
from gradientmail_core.utils.hidden_secrets import check_filled_in
from gradientmail_core.utils.launch_environment import DEFAULT_MAILBOX, START, is_own_mailbox
from gradientmail_core.utils.limits import check_limit
from gradientmail_core.utils.user_text import ENV_PREFIX, read_variable

EXAMPLE: Final = "gradientmail run s3://my-bucket/run-1 -- python train.py"
EVERYDAY: Final = Group("Everyday options", sort_key=0)
HOSTS: Final = Group("More options for hosts", sort_key=1)
MORE: Final = Group("More options", sort_key=2)


def share_command(
    url: Annotated[str | None, Parameter(group=EVERYDAY)] = None,
    /,
    *,
    on: Annotated[list[str] | None, Parameter(metavar="HOST", group=EVERYDAY, json_list=False)] = None,
    no_local: Annotated[bool, Parameter(group=EVERYDAY)] = False,
    python: Annotated[str | None, Parameter(metavar="PATH", group=HOSTS)] = None,
    include: Annotated[list[str] | None, Parameter(metavar="PATH", group=HOSTS, json_list=False)] = None,
    exclude: Annotated[list[str] | None, Parameter(metavar="PATTERN", group=HOSTS, json_list=False)] = None,
    env: Annotated[list[str] | None, Parameter(metavar="NAME", group=EVERYDAY)] = None,
    skip_package: Annotated[list[str] | None, Parameter(metavar="NAME", group=HOSTS)] = None,
    host_folder: Annotated[str | None, Parameter(metavar="PATH", group=HOSTS)] = None,
    each_gpu: Annotated[bool | None, Parameter(negative="--no-each-gpu", group=MORE)] = None,
    leave_if_spare: Annotated[bool, Parameter(group=MORE)] = False,
    when_done: Annotated[str | None, Parameter(metavar="COMMAND", group=EVERYDAY)] = None,
    resume: Annotated[bool, Parameter(group=EVERYDAY)] = False,
    continue_previous: Annotated[bool, Parameter(group=MORE)] = False,
    algorithm: Annotated[str | None, Parameter(metavar="NAME", group=MORE)] = None,
    min_nodes: Annotated[Positive | None, Parameter(group=MORE)] = None,
    node: Annotated[str | None, Parameter(metavar="NAME", group=MORE)] = None,
    max_cost: Annotated[str | None, Parameter(metavar="DOLLARS", group=MORE)] = None,
    prefer: Annotated[Literal["quality", "speed"] | None, ONLY_CHOICES, Parameter(group=MORE)] = None,
    evaluate: Annotated[Literal["once", "all"] | None, ONLY_CHOICES, Parameter(group=MORE)] = None,
    role: Annotated[Literal["both", "learner"] | None, ONLY_CHOICES, Parameter(group=MORE)] = None,
    grace: Annotated[str | None, Parameter(metavar="TIME", group=MORE)] = None,
    secret: Annotated[str | None, Parameter(metavar="FILE", group=MORE)] = None,
    encrypt: Annotated[bool, Parameter(group=MORE)] = False,
    split_work: Annotated[bool | None, Parameter(negative="--no-split-work", group=MORE)] = None,
    own_order: Annotated[bool | None, Parameter(negative="--no-own-order", group=MORE)] = None,
    follow_run: Annotated[bool | None, Parameter(negative="--no-follow-run", group=MORE)] = None,
    buffers: Annotated[Literal["statistics", "mean", "local"] | None, ONLY_CHOICES, Parameter(group=MORE)] = None,
    syncer: Annotated[str | None, Parameter(metavar="NAME", group=MORE)] = None,
    lease_timeout: Annotated[str | None, Parameter(metavar="TIME", group=MORE)] = None,
    command: Annotated[str, Parameter(show=False)] = "",
) -> int:
    """Share a training among machines, without changing it.

    Write your usual command after `--`, and name other machines with `--on`. Or give a URL, and run the same line on
    every machine. It works with any command that ends in a trainer of Hugging Face, Lightning or mlx-lm, such as
    `trl sft`, `axolotl train`, `llamafactory-cli train`, `swift sft` and `torchrun`, or in an Accelerate loop like
    those of diffusers. Any other loop is stopped, with the lines to add. The exit code is that of your command.

    Example: `gradientmail run --on gpu-2 -- python train.py`

    The options for hosts can also stand in your pyproject.toml, below `[tool.gradientmail]`.

    Args:
        url: The run's mailbox, such as s3://my-bucket/run-1. By default GRADIENTMAIL_MAILBOX, or with --on or
            --each-gpu, the folder .gradientmail/run.
        on: Also train on this machine, which you reach with ssh: HOST or USER@HOST:PORT. Repeat it, or use commas.
            It gets this folder and your packages.
        no_local: Don't train on this computer. What the script saves is fetched from a host.
        python: The folder or the Python of an environment on the hosts. It is used instead of your packages.
        include: Also send this file or folder.
        exclude: Don't send what matches this line of a .gitignore, such as wandb or '*.ckpt'.
        env: Give the hosts this variable, such as HF_TOKEN. NAME=VALUE sets it only there.
        skip_package: Don't install this package on the hosts.
        host_folder: Where the hosts keep what they get. By default ~/.gradientmail.
        each_gpu: Make each GPU a node of its own, here and on the hosts. Hosts do that anyway if your script is one
            process and this computer has one GPU at most.
        leave_if_spare: Let a machine leave if the job doesn't need it. With --on, this computer stays.
        when_done: Run this shell command, such as one that ends the rent, when the machine is no longer needed and
            the result is safe. With --on, it runs on the hosts only.
        resume: Continue the equal stored training with the most steps, or get its model. Begin one if there is none.
        continue_previous: Continue the latest training, although the code, the data or the settings differ.
        algorithm: For research: standard, streaming, decoupled, eager, sparse or local-sgd. With gossip, global-m1,
            global-m1-local-m2, local-m1-local-m2 or noloco, each machine makes all steps. By default that of the run.
        min_nodes: Wait for this many machines before the first step. Others can join at any time.
        node: This machine's name in the run. By default the host name and a random suffix.
        max_cost: Most dollars for each machine's traffic and requests, such as 20/day.
        prefer: With speed, this machine trains even if more machines harm the model.
        evaluate: Whether one machine makes each evaluation, or all do. By default all, if the script has its own hooks.
        role: A learner never merges for others, which saves upload.
        grace: Time between SIGTERM and the end of the process. By default 25s.
        secret: A file with the run's secret, or an invitation. Objects that were written without it are ignored.
        encrypt: Also encrypt everything in the mailbox. Needs a secret.
        split_work: With --no-split-work, each machine makes all steps. By default they share them, unless the stored
            run doesn't, or another flag rules that out.
        own_order: With --no-own-order, each machine may have its own data, and samples aren't compared.
        follow_run: With --no-split-work and --no-follow-run, a late machine counts its steps from 0.
        buffers: Which buffers a trainer merges. By default the statistics of BatchNorm and similar layers.
        syncer: The only node that merges, for stores without conditional writes. Each machine then makes all steps.
        lease_timeout: Time without a sign of life after which a machine counts as crashed.
    """
    words = shlex.split(command)
    if not words:
        raise ConfigurationError("There is no command to run.", f"Write it after two dashes: {EXAMPLE}")
    check_filled_in(words)
    hosts = parse_hosts(on or ())
    if not (hosts or each_gpu or url or read_variable(ENV_PREFIX + "MAILBOX")):
        hosts = read_project_hosts()
    host_flags = {
        "no_local": no_local,
        "python": python,
        "include": include,
        "exclude": exclude,
        "env": env,
        "skip_package": skip_package,
        "host_folder": host_folder,
    }
    _check_hosts(hosts, url, host_flags)
    host_variables = parse_env_options(env or (), os.environ)
    skipped_packages = split_list(skip_package or ())
    machine = MachineSettings(
        python, host_folder, skipped_packages, host_variables, each_gpu, leave_if_spare, when_done
    )
    request = HostRequest(hosts, machine, include or (), exclude or ())
    if hosts:
        request = add_project_options(request, os.environ)
    # A host's own environment may have a tool that this computer lacks.
    runs_in_host_environment = no_local and request.machine.python and words[0] not in WITHOUT_ENVIRONMENT
    program = words[0] if runs_in_host_environment else find_program(words[0])

    # Turn the flags into the command's variables. Paths become absolute, because it may change its directory.
    mailbox = resolve_url(url, f"./{DEFAULT_MAILBOX}" if hosts or each_gpu else None)
    if secret is None:
        secret = os.environ.get(ENV_PREFIX + "SECRET")
    if secret and os.path.isfile(secret):
        secret = os.path.abspath(secret)
    if algorithm is not None:
        find_algorithm(algorithm)  # as a variable, an empty name would count as none
    split_work = resolve_split_work(split_work, os.environ)
    encrypt = encrypt or read_switch(ENV_PREFIX + "ENCRYPT", os.environ)
    # The command line for a further machine repeats these.
    shared_settings = {
        "min_nodes": min_nodes,
        "max_cost": max_cost,
        "prefer": prefer,
        "evaluate": evaluate,
        "algorithm": algorithm,
        "buffers": buffers,
        "syncer": syncer,
        "lease_timeout": lease_timeout,
    }
    settings = {
        **shared_settings,
        "mailbox": mailbox,
        "node": node,
        "role": role,
        "grace": grace,
        "secret": secret,
        "encrypt": 1 if encrypt else None,
        "own_order": own_order,
        "follow_run": follow_run,
        "resume": 1 if resume else None,
        "continue_previous": 1 if continue_previous else None,
    }
    environment = os.environ | {
        ENV_PREFIX + name.upper(): str(value) for name, value in settings.items() if value is not None
    }

    # Check the settings, the project and the store before the command starts.
    _check_settings(environment)
    obstacle = find_obstacle(
        algorithm_from_env(environment),
        resolve_role(None, environment),
        read_variable(ENV_PREFIX + "SYNCER", environment),
    )
    splits_work = choose_splitting(split_work, obstacle, _print_notice)
    launch_settings = Settings(
        words, environment, request.machine, hosts, not no_local, request.include, request.exclude
    )
    if hosts:
        check_project(launch_settings)
    stored = check_store(mailbox, secret=secret, encrypt=encrypt, splits_work=splits_work)

    # Adapt to the stored run. launch_settings holds the same dictionary, so it sees these changes.
    if split_work is None and splits_work and stored.has_separate_steps and not is_own_mailbox(mailbox):
        splits_work = False
        _print_notice(STORED_MODE)
    environment[SPLIT_WORK] = str(int(splits_work))
    if stored.has_older_seeds and splits_work != stored.has_separate_steps:
        environment[OLDER_SEEDS] = "1"
    seeds = find_command_seeds(mailbox, words, environment) if splits_work else ""
    environment[START] = encode_start(words, mailbox, seeds, environment)
    if hosts or each_gpu:
        return _supervise(launch_settings)

    # The user starts the other machines, so print their command line.
    repeated = {name: str(value) for name, value in shared_settings.items() if value is not None}
    flags = [word for name, value in repeated.items() for word in (f"--{name.replace('_', '-')}", value)]
    if encrypt:
        flags.append("--encrypt")
    if split_work is False:
        flags.append("--no-split-work")
    other_variables = {
        name: value for name, value in environment.items() if name.removeprefix(ENV_PREFIX).lower() not in repeated
    }
    for switch in filter(settings.get, ("resume", "continue_previous")):
        flags.append(f"--{switch.replace('_', '-')}")
        del other_variables[ENV_PREFIX + switch.upper()]
    other_variables |= find_profile_variables(mailbox, other_variables)
    _print_notice(describe_next_machine(["gradientmail", "run", mailbox, *flags, "--", *words], other_variables))

    if leave_if_spare or when_done:
        return _supervise(launch_settings)
    return become(program, words, environment)


def _supervise(settings: Settings) -> int:
    """Start the command's nodes, here and on any ssh hosts, wait for them, and return the exit code.

    Raises:
        ConfigurationError: On Windows.
    """
    if os.name == "nt":
        raise ConfigurationError(
            "--on, --each-gpu, --leave-if-spare and --when-done need Linux or macOS.", "On Windows, run them in WSL."
        )
    from gradientmail_core.hosts.launch import launch

    return launch(settings)


def _check_hosts(hosts: list[str], url: str | None, flags: Mapping[str, object]) -> None:
    """Raise :class:`ConfigurationError` if a flag for ssh hosts is set without a host, or ``url`` looks like a host.

    Args:
        flags: The values of the flags that need ``--on``, by name.
    """
    for name, value in flags.items():
        if value and not hosts:
            raise ConfigurationError(f"--{name.replace('_', '-')} is for hosts, and there is none.", "Add --on HOST.")
    if hosts and url and "/" not in url:
        raise ConfigurationError(
            f"{url!r} stands where the mailbox belongs.",
            f"For several hosts, write --on {hosts[-1]},{url}. For a mailbox in this folder, write ./{url}.",
        )


def resolve_url(url: str | None, default: str | None = None) -> str:
    """Return the mailbox's URL, or its absolute path if it is a directory.

    Without ``url``, the variable ``GRADIENTMAIL_MAILBOX`` is used, and then ``default``.

    Raises:
        ConfigurationError: If there is no mailbox, or it exists only in this process's memory.
    """
    if url is None:
        url = read_variable(ENV_PREFIX + "MAILBOX") or default
    if url is None:
        raise ConfigurationError(
            "No mailbox was given.", f"Add --on HOST, or name your bucket or shared directory: {EXAMPLE}"
        )
    address = clean_address(url)
    if find_scheme(address) == "memory":
        raise ConfigurationError(
            f"{address} exists in one process only, so this machine would train alone.", "Use a bucket or a directory."
        )
    if find_scheme(address) is not None:
        return address
    warn_of_bucket_name(address)
    return os.path.abspath(os.path.expanduser(address))


def _check_settings(environment: Mapping[str, str]) -> None:
    """Validate the ``GRADIENTMAIL_*`` settings in ``environment``, and raise the first error.

    The trainer would raise the same errors, but only after it has loaded the model.
    """
    if node := read_variable(ENV_PREFIX + "NODE", environment):
        check_node_id(node)
    read_grace(environment)
    resolve_lease_timeout(LEASE_TIMEOUT, environment)
    check_limit("min_nodes", resolve_min_nodes(1, environment))


def _print_notice(text: str) -> None:
    """Print a message to stderr, with "GradientMail:" in front."""
    print(f"GradientMail: {text}", file=sys.stderr, flush=True)
