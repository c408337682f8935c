"""Uses what the trainings don't: a secret, the sinks, and the picture of ``plan``."""

import json
from pathlib import Path

from gradientmail_core import DiLoCo, MemoryMailbox, Session
from gradientmail_core.sinks import OpenTelemetry, TensorBoard
from gradientmail_core.tools.cli.main import run_command
from tests.simulator.node import ToyModel

options = {"secret": "correct horse battery", "encrypt": True, "callbacks": [TensorBoard("curves"), OpenTelemetry()]}
with Session(ToyModel(), mailbox=MemoryMailbox(), algorithm=DiLoCo(sync_every=2), **options) as session:  # type: ignore[arg-type]  # a session's arguments
    for _ in range(6):
        session.step()
assert any(path.stat().st_size > 100 for path in Path("curves").iterdir())

Path("config.json").write_text('{"model_type": "gpt2", "n_layer": 1, "n_embd": 48, "n_head": 4}')
assert run_command(["plan", "--config", "config.json", "--picture", "plan.png", "--json", "plan.json"]) == 0
assert json.loads(Path("plan.json").read_text())["parameters"] == 2_489_856
