import math

from gradientmail_core.protocol.logged_numbers import MAX_NAMES, LoggedNumbers, merge_curves, parse_numbers
from gradientmail_core.protocol.strict_json import Rejected


def test_nodes_count_with_their_steps():
    fast = LoggedNumbers().add({"reward": 1.0, "kl": math.nan}, 5, 1000, 4).add({"reward": 2.0}, 10, 1000, 4)
    slow = LoggedNumbers().add({"reward": 4.0}, 5, 1000, 2).add({"reward": 7.0}, 15, 1000, 1)
    assert merge_curves(parse_numbers(one.encode()) for one in (fast, slow)) == {"reward": ((10, 2.0), (15, 7.0))}


def test_long_log_stays_readable():
    log = LoggedNumbers()
    for step in range(1, 201):
        log = log.add({f"{name:80}": -1e-50 / 3 for name in range(60)}, step * 10**9, 200 * 10**9, 10**9)
    assert [len(curve) for curve in merge_curves([parse_numbers(log.encode())]).values()] == [100] * MAX_NAMES
    assert isinstance(parse_numbers(b'{"curves": [1]}'), Rejected)
