import subprocess
import sys

from gradientmail_core.plugin.name_after_restart import new_node_name, resume_node_name

RESUME = """
import sys
from gradientmail_core.plugin.name_after_restart import resume_node_name
print(resume_node_name(sys.argv[1], "own"))
"""


def resume_in_other_process(saved):
    command = [sys.executable, "-c", RESUME, saved]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


def test_name_is_used_again_after_its_process_ended():
    command = [
        sys.executable,
        "-c",
        "from gradientmail_core.plugin.name_after_restart import *; print(new_node_name())",
    ]
    name = subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    assert resume_node_name(name, "own") == name
    assert resume_node_name(name, "own") == name
    assert resume_in_other_process(name) == "own"


def test_name_of_a_running_node_is_not_used_again():
    assert resume_in_other_process(new_node_name()) == "own"


def test_name_from_another_machine_is_not_used_again():
    assert resume_node_name("elsewhere-a1b2c3", "own") == "own"
