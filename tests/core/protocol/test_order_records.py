import pytest

from gradientmail_core.errors import RunMismatch
from gradientmail_core.mailbox import MemoryMailbox
from gradientmail_core.protocol.order_records import agree_on_bytes
from gradientmail_core.protocol.records import digest


async def test_first_proposal_is_the_order(clock):
    mailbox = MemoryMailbox()
    await mailbox.put("job/orders/epoch-0-0", b"garbage")

    agreed = [await agree_on_bytes(mailbox, clock, "epoch-0", order) for order in (b"", b"[1,0]", b"[0,1]", b"")]
    assert agreed == [b"", b"[1,0]", b"[1,0]", b"[1,0]"]
    assert await agree_on_bytes(mailbox, clock, "epoch-1", b"[0,1]") == b"[0,1]"


async def test_damaged_order_is_an_error(clock):
    mailbox = MemoryMailbox()
    await agree_on_bytes(mailbox, clock, "epoch-0", b"[1,0]")
    await mailbox.put(f"job/orders/{digest('[1,0]')}", b"garbage")

    with pytest.raises(RunMismatch, match="missing or damaged"):
        await agree_on_bytes(mailbox, clock, "epoch-0", b"[0,1]")
