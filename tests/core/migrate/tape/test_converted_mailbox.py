import shutil

import pytest

from gradientmail_core import MemoryMailbox, MeteredMailbox, load_latest
from gradientmail_core.migrate.tape.converted_mailbox import follow_conversion
from tests.released import program
from tests.released.stored_runs import EXPORTS, TAPE, export, migrate, unpack


async def test_other_runs_cost_one_listing():
    store = MeteredMailbox(MemoryMailbox())
    mailbox = follow_conversion(store)
    await mailbox.put("a", b"1")
    assert await mailbox.get("a") == b"1" and mailbox.url == store.url
    assert (store.usage.lists, store.usage.requests) == (1, 3) and await store.get("a") == b"1"


def test_old_objects_may_be_deleted(tmp_path):
    mailbox = unpack(TAPE, "preset", tmp_path)
    migrate(mailbox)
    for path in set(mailbox.iterdir()) - {mailbox / "format-1"}:
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    assert export(mailbox) == EXPORTS[TAPE, "preset"]


@pytest.mark.parametrize(("case", "secret"), [("preset", None), ("encrypted", program.SECRET)])
def test_folder_does_not_replace_a_run_of_today(case, secret, tmp_path):
    mailbox = unpack("985eea5", case, tmp_path)
    unpack("985eea5", "small", tmp_path / "other").rename(mailbox / "format-1")
    assert load_latest(program.make_model(case), mailbox=mailbox, secret=secret) == 26
