"""The programs that run on hosts need only the standard library of Python 3.8."""

import ast
import sys

import pytest

from gradientmail_core.hosts.agent import agent, node
from gradientmail_core.hosts.host import AGENT
from gradientmail_core.launcher.startup import gradientmail_hooks
from gradientmail_core.mailbox import directory_server
from gradientmail_core.script_hosts.lead import LEAD_FILE
from gradientmail_core.session.runtime.environment_variables import LAUNCHED
from gradientmail_core.ssh.program import collect_sources
from gradientmail_core.utils.launch_environment import ASSIGNED_MAILBOXES, PROJECT_COPY, RANDOM_STATES, REPORT
from tests.test_layers import imported_roots

SOURCES = collect_sources(AGENT) | collect_sources(directory_server.__name__)
NEWER = {"removeprefix", "removesuffix", "is_relative_to", "cache", "strict", "slots", "send_fds", "TypeAlias", "Self"}


@pytest.mark.parametrize("module", SOURCES)
def test_module_is_portable(module):
    parts = list(ast.walk(ast.parse(SOURCES[module], feature_version=(3, 8))))
    imported = set().union(*map(imported_roots, parts))
    assert imported <= {*sys.stdlib_module_names, "gradientmail_core"}
    assert "__future__" in imported or not any(isinstance(one, ast.Subscript | ast.BitOr) for one in parts)
    assert not NEWER & {getattr(one, field, None) for one in parts for field in ("attr", "arg", "name")}


def test_variables_have_the_names_that_sessions_read():
    assert (node.LAUNCHED, node.REPORT) == (LAUNCHED, REPORT)
    assert (agent.ASSIGNED_MAILBOXES, gradientmail_hooks.RANDOM_STATES) == (ASSIGNED_MAILBOXES, RANDOM_STATES)
    assert agent.PROJECT_COPY == PROJECT_COPY
    assert agent.LEAD_FILE == LEAD_FILE
