"""Credentials for S3: looked up once for all waiting requests, renewed before they expire, and never shown.

A provider is called again when its last credentials are about to expire or the store refuses them. If it
fails while the old ones are still valid, they stay in use. After that, its failure counts as an outage of the store,
because training can continue without the store.
"""

import asyncio
import inspect
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import TypeAlias

from gradientmail_core.errors import ConfigurationError, MailboxDenied, MailboxUnavailable
from gradientmail_core.utils.user_text import clean_text, read_variable

RENEW_BEFORE = timedelta(minutes=2)
REREAD_INTERVAL = timedelta(minutes=12)  # of credentials from AWS's configuration


@dataclass(frozen=True, slots=True)
class Credentials:
    """An S3 access key. ``expires_at`` needs a time zone; None means that the key doesn't expire."""

    access_key: str = field(repr=False)
    secret_key: str = field(repr=False)
    session_token: str | None = field(default=None, repr=False)
    expires_at: datetime | None = None

    def is_valid(self, margin: timedelta = timedelta(0)) -> bool:
        """Whether the key is valid for at least ``margin`` from now."""
        return self.expires_at is None or datetime.now(UTC) + margin < self.expires_at


CredentialProvider: TypeAlias = Callable[[], Credentials | Awaitable[Credentials]]


class CredentialSource:
    """Caches the S3 credentials of a provider, and calls the provider again when they expire or are refused.

    All requests of one mailbox share it, so simultaneous requests cause only one call.

    Attributes:
        generation: How often the provider has returned credentials, also unchanged ones.
    """

    def __init__(self, provider: CredentialProvider) -> None:
        self._provider = provider
        self._lock = asyncio.Lock()
        self._newest: Credentials | None = None
        self.generation = 0
        self._last_changed_generation = 0

    async def current(self) -> Credentials:
        """Return the credentials, after calling the provider if they are missing or about to expire.

        Raises :class:`MailboxUnavailable` if the provider fails and the old credentials aren't valid either.
        """
        async with self._lock:
            if self._newest is None or not self._newest.is_valid(RENEW_BEFORE):
                return await self._refresh()
            return self._newest

    async def renew(self, refused_generation: int) -> bool:
        """Call the provider again after the store has refused credentials, unless another request just has.

        Args:
            refused_generation: The :attr:`generation` of the refused credentials.

        Returns:
            True if the keys have changed since that generation, so that repeating the request makes sense.
        """
        async with self._lock:
            if self.generation == refused_generation:
                await self._refresh(may_keep_old=False)
            return self._last_changed_generation > refused_generation

    async def _refresh(self, may_keep_old: bool = True) -> Credentials:
        """Call the provider, cache and return its credentials, and increase :attr:`generation`.

        Args:
            may_keep_old: Ignore a failure of the provider if the cached credentials haven't expired.

        Raises:
            MailboxDenied: If the provider raises this, and has never returned credentials.
            MailboxUnavailable: If the provider fails otherwise.
        """
        try:
            credentials = await _call_provider(self._provider)
        except Exception as error:
            if isinstance(error, MailboxDenied) and self._newest is None:
                raise
            if may_keep_old and self._newest is not None and self._newest.is_valid():
                return self._newest
            cause = f"The credential provider failed ({type(error).__name__})."
        else:
            old_expiry = self._newest.expires_at if self._newest else None
            have_keys_changed = self._newest != replace(credentials, expires_at=old_expiry)
            if have_keys_changed:
                self._last_changed_generation = self.generation + 1
            self._newest = credentials
            self.generation += 1
            return credentials
        raise MailboxUnavailable(cause)  # outside the handler, so that the provider's error text isn't shown


async def _call_provider(provider: CredentialProvider) -> Credentials:
    """Call the provider on a thread, because it may use the network."""
    answer = await asyncio.to_thread(provider)
    return await answer if inspect.isawaitable(answer) else answer


def find_default_provider() -> CredentialProvider:
    """Return a function that reads credentials as AWS's tools do: environment, profile, sign-on, instance role."""
    if read_variable("AWS_ACCESS_KEY_ID") and read_variable("AWS_SECRET_ACCESS_KEY"):
        return _read_environment
    return _read_aws_configuration


def read_configured_region() -> str | None:
    """Return the region that AWS's configuration names, or None.

    Raises :class:`ConfigurationError` if the selected AWS profile doesn't exist.
    """
    from botocore.exceptions import ProfileNotFound
    from botocore.session import Session

    try:
        value = Session().get_config_variable("region")
    except ProfileNotFound:
        raise ConfigurationError(
            f"There is no AWS profile {os.environ.get('AWS_PROFILE', '')!r}.", "Check AWS_PROFILE and ~/.aws/config."
        ) from None
    return clean_text(str(value or "")) or None


def _read_environment() -> Credentials:
    """Return the credentials in AWS's environment variables, without quotes around them."""
    access_key, secret_key = (clean_text(os.environ[name]) for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"))
    return Credentials(access_key, secret_key, read_variable("AWS_SESSION_TOKEN"))


def _read_aws_configuration() -> Credentials:
    """Return the credentials that botocore finds, such as those of a profile or an instance role.

    They are marked to expire after :data:`REREAD_INTERVAL`, so that they are read again. Raises :class:`MailboxDenied`
    if there are none.
    """
    from botocore.session import Session

    credentials = Session().get_credentials()  # a new session each time, to notice that a file was renewed
    if credentials is None:
        raise MailboxDenied(
            "No credentials for the object store were found.",
            "Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE.",
        )
    frozen = credentials.get_frozen_credentials()
    expires_at = datetime.now(UTC) + REREAD_INTERVAL
    return Credentials(frozen.access_key, frozen.secret_key, frozen.token, expires_at)
