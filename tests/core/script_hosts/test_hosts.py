"""The value of ``on=``."""

import pickle
from collections import UserList
from pathlib import Path

import pytest

from gradientmail_core import ConfigurationError, Hosts
from gradientmail_core.script_hosts.hosts import parse_hosts_option


@pytest.mark.parametrize(
    "on", ["gpu-2", ["gpu-2"], ("gpu-2",), UserList(["gpu-2"]), {"names": "gpu-2"}, Hosts(["gpu-2"])]
)
def test_all_forms_mean_the_same(on):
    assert parse_hosts_option(on) == pickle.loads(pickle.dumps(Hosts("gpu-2")))


def test_paths_and_a_mapping_of_variables_are_accepted():
    hosts = Hosts("gpu-2", python=Path("venv"), include=Path("../data"), env={"HF_TOKEN": "a key"})
    assert (hosts.python, hosts.include, hosts.env) == ("venv", ("../data",), ("HF_TOKEN=a key",))
    assert "a key" not in repr(hosts)


@pytest.mark.parametrize(
    ("on", "message"),
    [
        ("", "names no host"),
        ([], "names no host"),
        ({"python": "venv"}, "names no host"),
        (True, "must be text"),
        (["gpu-2", 3], "must be text"),
        ({"names": "gpu-2", "no_local": True}, "no option no_local. Its options are names, python"),
        ({"names": "gpu-2", "each_gpu": "no"}, "True or False"),
    ],
)
def test_bad_values_are_explained(on, message):
    with pytest.raises(ConfigurationError, match=message):
        parse_hosts_option(on)
