"""Keeps a run out of a bucket that anybody can read, unless it is encrypted or the user allows that.

Special cases (Security):

* A bucket counts as public if a request without keys can read it at the store's own address. Other ways in, such as
  R2's ``r2.dev`` address or a CDN, aren't noticed.
"""

import asyncio
import http.client
import secrets
import urllib.request
from typing import Final

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox.base import Mailbox, find_web_address
from gradientmail_core.mailbox.conditional_write_probe import make_probe_key
from gradientmail_core.utils.user_text import ENV_PREFIX

ALLOW_PUBLIC: Final = ENV_PREFIX + "ALLOW_PUBLIC"
TIMEOUT_SECONDS: Final = 10.0

_private_addresses: set[str] = set()
"""The mailboxes that this process has tested. A start opens its mailbox several times."""


async def check_private(store: Mailbox) -> None:
    """Raise :class:`ConfigurationError` if a request without keys can read what is written to ``store``.

    For a bucket, this writes and deletes a small test object, once in a process.
    """
    address = find_web_address(store)
    if address is None or address in _private_addresses:
        return
    key = make_probe_key()
    body = secrets.token_hex().encode()
    await store.put(key, body)
    try:
        is_public = await asyncio.to_thread(_download, address + key, len(body)) == body
    finally:
        await store.delete(key)
    if is_public:
        raise ConfigurationError(
            f"Anybody can read {store.url}, and so download your model.",
            f"Make the bucket private, or give the run a secret and encrypt it. If you mean it, set {ALLOW_PUBLIC}=1.",
        )
    _private_addresses.add(address)


def _download(url: str, count: int) -> bytes | None:
    """Return the first ``count`` bytes that a request without keys gets at ``url``; None if it gets nothing."""
    try:
        with urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS) as response:
            return bytes(response.read(count))
    except (OSError, http.client.HTTPException):
        return None
