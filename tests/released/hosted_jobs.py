"""Starts ``hosted_program.py`` with a host, to store its job and to continue a stored one.

The case ``hosted`` uses ``gradientmail run --on``. In the case ``scripted``, the script has ``on=``.
"""

import shutil
import sys
from pathlib import Path

from tests.core.hosts.user import PYTHON, TRAIN, User

PROGRAM = Path(__file__).with_name("hosted_program.py")
MAILBOX = ".gradientmail/run"
PACKED = {"hosted": MAILBOX, "scripted": ".gradientmail"}
"""The folder that is stored for each case. A script with ``on=`` keeps its random states beside the mailbox."""
CALLBACK = 'GradientMailCallback(on=Hosts("gpu", python=sys.prefix), min_nodes=2, node="laptop")'


def make_user(lab, case):
    """Add the host ``gpu``, and return a user with a project that holds only the script."""
    lab.add("gpu")
    user = User(lab)
    shutil.rmtree(user.project)
    script = PROGRAM.read_text()
    if case == "scripted":
        script = script.replace(
            "\nSTEPS,", "import sys\nfrom gradientmail_hf import GradientMailCallback, Hosts\n\nSTEPS,"
        )
        script = script.replace("collate, chosen)", f"collate, chosen, callbacks=[{CALLBACK}])")
    user.write("train.py", script)
    user.write("slow", "")
    return user


def start(user, case, **variables):
    if case == "scripted":
        return user.start(sys.executable, "train.py", **variables)
    return user.run("--on", "gpu", *PYTHON, "--min-nodes=2", "--node=laptop", *TRAIN, **variables)
