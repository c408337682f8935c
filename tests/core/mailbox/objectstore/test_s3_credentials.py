import asyncio
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from gradientmail_core.errors import ConfigurationError, MailboxDenied, MailboxUnavailable
from gradientmail_core.mailbox.objectstore import Credentials
from gradientmail_core.mailbox.objectstore.s3_credentials import (
    CredentialSource,
    find_default_provider,
    read_configured_region,
)


def expiring_in(seconds: float) -> Credentials:
    return Credentials("AKIACANARY", "canary-secret", "canary-token", datetime.now(UTC) + timedelta(seconds=seconds))


class Provider:
    """Returns or raises the answers in turn, then repeats the last."""

    def __init__(self, *answers: Credentials | Exception) -> None:
        self._answers = list(answers)
        self.calls = 0

    def __call__(self) -> Credentials:
        self.calls += 1
        time.sleep(0.01)
        answer = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        if isinstance(answer, Exception):
            raise answer
        return answer


async def test_one_call_serves_all_waiting_requests() -> None:
    provider = Provider(Credentials("a", "b"))
    source = CredentialSource(provider)
    assert len(set(await asyncio.gather(*(source.current() for _ in range(50))))) == 1
    assert provider.calls == 1


async def test_renewal_before_expiry() -> None:
    provider = Provider(expiring_in(60), expiring_in(3600))
    source = CredentialSource(provider)
    await source.current()
    await asyncio.gather(*(source.current() for _ in range(10)))
    assert provider.calls == 2


async def test_expired_credentials_are_renewed_once() -> None:
    provider = Provider(Credentials("old", "x"), Credentials("new", "x"))
    source = CredentialSource(provider)
    await source.current()
    refused = source.generation
    await asyncio.gather(*(source.renew(refused) for _ in range(20)))
    assert (await source.current()).access_key == "new"
    assert source.generation == refused + 1
    assert provider.calls == 2


async def test_async_provider() -> None:
    async def provide() -> Credentials:
        await asyncio.sleep(0)
        return Credentials("a", "b")

    assert (await CredentialSource(provide).current()).access_key == "a"


async def test_old_credentials_serve_while_the_provider_fails() -> None:
    source = CredentialSource(Provider(expiring_in(60), OSError("canary-secret")))
    assert await source.current() == await source.current()
    with pytest.raises(MailboxUnavailable) as caught:
        await source.renew(source.generation)
    assert "canary" not in str(caught.value) and caught.value.__cause__ is None


async def test_failed_provider_is_called_again() -> None:
    source = CredentialSource(Provider(OSError("x"), Credentials("a", "b")))
    with pytest.raises(MailboxUnavailable, match="OSError"):
        await source.current()
    assert (await source.current()).access_key == "a"


async def test_missing_credentials_are_permanent_only_at_the_start() -> None:
    denied = MailboxDenied("none found")
    with pytest.raises(MailboxDenied):
        await CredentialSource(Provider(denied)).current()
    source = CredentialSource(Provider(expiring_in(-1), denied))
    await source.current()
    with pytest.raises(MailboxUnavailable):
        await source.current()


@pytest.mark.parametrize("show", [repr, str, "{}".format, "{!r}".format])
def test_credentials_are_never_shown(show: Callable[[object], str]) -> None:
    assert "canary" not in show(expiring_in(60)).lower()
    assert "canary" not in show([expiring_in(60)]).lower()


@pytest.fixture
def no_aws_configuration(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """A machine without AWS credentials; returns the folder for its configuration files."""
    for name in (
        "AWS_ACCESS_KEY_ID",
        "AWS_SECRET_ACCESS_KEY",
        "AWS_SESSION_TOKEN",
        "AWS_PROFILE",
        "AWS_DEFAULT_REGION",
    ):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    return tmp_path


def find_credentials() -> Credentials:
    return asyncio.run(CredentialSource(find_default_provider()).current())


def test_credentials_from_the_environment(no_aws_configuration: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "a")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "b")
    assert find_credentials() == Credentials("a", "b")
    monkeypatch.setenv("AWS_SESSION_TOKEN", "c")
    assert find_credentials() == Credentials("a", "b", "c")


def test_credentials_from_a_changing_profile(no_aws_configuration: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_PROFILE", "lab")
    for key in ("first", "second"):
        text = f"[lab]\naws_access_key_id={key}\naws_secret_access_key=s\n"
        (no_aws_configuration / "credentials").write_text(text)
        assert find_credentials().access_key == key
    (no_aws_configuration / "config").write_text("[profile lab]\nregion=eu-west-3\n")
    assert read_configured_region() == "eu-west-3"


def test_no_credentials_error(no_aws_configuration: Path) -> None:
    with pytest.raises(MailboxDenied, match="AWS_ACCESS_KEY_ID"):
        find_credentials()
    assert read_configured_region() is None


def test_unknown_profile(no_aws_configuration: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_PROFILE", "lab")
    with pytest.raises(ConfigurationError, match="'lab'"):
        read_configured_region()
