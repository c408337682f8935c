from dataclasses import replace

from gradientmail_core.mailbox import MemoryMailbox, MeteredMailbox
from gradientmail_core.protocol.job_records import (
    Assignment,
    Holder,
    Job,
    assignment_key,
    find_newer_assignment,
    parse_assignment,
)
from gradientmail_core.protocol.step_sets import StepSet
from gradientmail_core.protocol.strict_json import Rejected

HOLDER = Holder("a", "0f", StepSet.between(2, 5), 2, 0.5)
ASSIGNMENT = Assignment("abc", "01", Job(10, 5, 40), StepSet.between(0, 2), StepSet.between(5, 10), (HOLDER,))


def test_assignment_is_read_back_in_its_own_run():
    assert parse_assignment(ASSIGNMENT.encode(), "abc") == ASSIGNMENT
    assert isinstance(parse_assignment(ASSIGNMENT.encode(), "def"), Rejected)


def test_steps_outside_the_job_are_rejected():
    assert isinstance(parse_assignment(replace(ASSIGNMENT, free=StepSet.between(5, 11)).encode(), "abc"), Rejected)


async def test_newest_valid_assignment_is_found_with_few_requests(loop):
    mailbox = MeteredMailbox(MemoryMailbox())
    for number in range(1000):
        await mailbox.put(assignment_key(number), replace(ASSIGNMENT, nonce=f"{number}").encode())
    await mailbox.put(assignment_key(1000), b"garbage")

    assert await find_newer_assignment(mailbox, "abc", 0) == (1001, replace(ASSIGNMENT, nonce="999"))
    assert mailbox.usage.gets < 25
    assert await find_newer_assignment(mailbox, "abc", 1000) == (1001, None)


async def test_any_number_of_new_assignments_is_found_and_one_takes_two_requests(loop):
    mailbox, requests = MeteredMailbox(MemoryMailbox()), []
    for number in range(40):
        await mailbox.put(assignment_key(number), replace(ASSIGNMENT, nonce=f"{number}").encode())
    for new in range(1, 41):
        before = mailbox.usage.gets
        assert await find_newer_assignment(mailbox, "abc", 40 - new) == (40, replace(ASSIGNMENT, nonce="39"))
        requests.append(mailbox.usage.gets - before)
    assert requests[:3] == [2, 4, 4] and max(requests) <= 12
