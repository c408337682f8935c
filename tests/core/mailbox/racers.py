"""Several processes that create the same keys at the same time.

    python -m tests.core.mailbox.racers URL RACERS KEYS

The process imports the library and then forks, so that all start at once. Each prints one JSON object:
{"racer": n, "won": [key, ...]}.
"""

import asyncio
import gc
import importlib
import json
import os
import random
import sys

import botocore.session

from gradientmail_core.errors import MailboxUnavailable
from gradientmail_core.mailbox import CreateOutcome, open_mailbox
from gradientmail_core.mailbox.objectstore.s3_client import configure_session


def raced_key(number: int) -> str:
    """The key of one race."""
    return f"races/{number:04d}"


def body_of(racer: int, key: str) -> bytes:
    """The bytes that a racer writes. The lengths differ, so that mixed objects are noticed."""
    return f"{racer} {key} ".encode() * (1 + racer * 37)


async def race(url: str, racer: int, keys: int) -> list[str]:
    """Create all keys and return those that this racer won."""
    mailbox, won = open_mailbox(url), list[str]()

    async def attempt(key: str) -> None:
        while True:
            try:
                if await mailbox.create(key, body_of(racer, key)) is CreateOutcome.CREATED:
                    won.append(key)
                return
            except MailboxUnavailable:
                await asyncio.sleep(0.1)

    numbers = list(range(keys))
    random.Random(racer % 3).shuffle(numbers)
    await asyncio.gather(*(attempt(raced_key(number)) for number in numbers))
    await mailbox.close()
    return sorted(won)


def main(url: str, racers: int, keys: int) -> None:
    """Run the race; exits with 1 if a racer failed."""
    if url.startswith("az:"):
        importlib.import_module("gradientmail_core.mailbox.objectstore.obstore")
    if url.startswith("s3:"):  # otherwise each racer imports the client, and reads the description of the API
        importlib.import_module("gradientmail_core.mailbox.objectstore.s3fs")
        configure_session(session := botocore.session.get_session())
        session.create_client("s3", "us-east-1", endpoint_url="http://127.0.0.1")
    gc.freeze()  # otherwise each racer copies all pages when it looks for garbage
    children, (ready, start) = [], os.pipe()
    for racer in range(racers):
        if (child := os.fork()) == 0:
            os.close(start)
            os.read(ready, 1)  # until all racers have started
            report = {"racer": racer, "won": asyncio.run(race(url, racer, keys))}
            os.write(1, (json.dumps(report) + "\n").encode())
            os._exit(0)
        children.append(child)
    os.close(start)
    sys.exit(any(os.waitpid(child, 0)[1] for child in children))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
