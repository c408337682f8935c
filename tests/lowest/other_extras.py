"""Uses what the trainings don't: a secret, the sinks, the picture of ``plan``, and gcsfs on a scripted server."""

import asyncio
import json
from pathlib import Path

from gradientmail_core import DiLoCo, MemoryMailbox, Session
from gradientmail_core.errors import MailboxDenied
from gradientmail_core.mailbox import CreateOutcome
from gradientmail_core.mailbox.objectstore.fsspec import FsspecTransport, open_file_system
from gradientmail_core.mailbox.objectstore.object_mailbox import ObjectMailbox
from gradientmail_core.sinks import OpenTelemetry, TensorBoard
from gradientmail_core.tools.cli.main import run_command
from tests.core.mailbox.objectstore.scripted import Reply, in_turn, scripted
from tests.simulator.node import ToyModel

options = {"secret": "correct horse battery", "encrypt": True, "callbacks": [TensorBoard("curves"), OpenTelemetry()]}
with Session(ToyModel(), mailbox=MemoryMailbox(), algorithm=DiLoCo(sync_every=2), **options) as session:  # type: ignore[arg-type]  # a session's arguments
    for _ in range(6):
        session.step()
assert any(path.stat().st_size > 100 for path in Path("curves").iterdir())

Path("config.json").write_text('{"model_type": "gpt2", "n_layer": 1, "n_embd": 48, "n_head": 4}')
assert run_command(["plan", "--config", "config.json", "--picture", "plan.png", "--json", "plan.json"]) == 0
assert json.loads(Path("plan.json").read_text())["parameters"] == 2_489_856


async def create_with_gcsfs(reply: Reply) -> CreateOutcome | type[Exception]:
    with scripted(in_turn(reply)) as endpoint:
        files = open_file_system("gs", token="anon", endpoint_url=endpoint.url)
        mailbox = ObjectMailbox(FsspecTransport(files, "gs", "bucket"), "gs://bucket", "", max_concurrency=1)
        try:
            return await mailbox.create("a", b"x")
        except MailboxDenied as error:
            return type(error)
        finally:
            assert [request.query["ifGenerationMatch"] for request in endpoint.requests] == ["0"]


for status, expected in ((200, CreateOutcome.CREATED), (412, CreateOutcome.TAKEN), (403, MailboxDenied)):
    body = json.dumps({"error": {"code": status, "message": ""}} if status != 200 else {"size": "1"}).encode()
    assert asyncio.run(create_with_gcsfs(Reply(status, body=body))) is expected, status
