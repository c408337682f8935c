import json
import sys

import pytest

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox import open_mailbox
from gradientmail_core.mailbox.objectstore.google_credentials import VARIABLE, read_credentials_kind
from tests.core.mailbox.objectstore.scripted import Reply, scripted
from tests.core.mailbox.providers import write_google_account


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setenv(VARIABLE, str(tmp_path / "key.json"))
    return tmp_path / "key.json"


@pytest.mark.parametrize("kind", ["external_account", "impersonated_service_account"])
def test_other_credentials_need_google_auth(kind, file, monkeypatch):
    file.write_text(json.dumps({"type": kind}))
    monkeypatch.setitem(sys.modules, "obstore.auth.google", None)
    with pytest.raises(ConfigurationError, match=f"'{kind}' need google-auth. Run: pip install"):
        open_mailbox("gs://bucket/run")


async def test_federated_identity_signs_the_requests(file, tmp_path, monkeypatch):
    pytest.importorskip("google.auth")

    def answer(request):
        token = json.dumps({"access_token": "exchanged", "expires_in": 3600}).encode()
        return Reply(body=token if request.path == "/token" else b"")

    (tmp_path / "identity").write_text("identity")
    with scripted(answer) as endpoint:
        login = {"type": "external_account", "audience": "pool", "subject_token_type": "jwt"}
        login |= {"token_url": f"{endpoint.url}/token", "credential_source": {"file": str(tmp_path / "identity")}}
        file.write_text(json.dumps(login))
        open_mailbox("gs://bucket/run")  # obstore would refuse this file
        # Only the file of a service account can name another endpoint.
        monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT", str(write_google_account(tmp_path / "account", endpoint.url)))
        await open_mailbox("gs://bucket/run").put("a", b"x")
    assert endpoint.requests[-1].headers["authorization"] == "Bearer exchanged"


def test_unusable_file_is_named(file):
    with pytest.raises(ConfigurationError, match=r"key\.json: No such file.*mount the file"):
        open_mailbox("gs://bucket/run")
    file.write_text('{"type": "service_account"}', "utf-16")
    with pytest.raises(ConfigurationError, match="changed its encoding"):
        open_mailbox("gs://bucket/run")


def test_file_of_gcloud_is_found(tmp_path, monkeypatch):
    monkeypatch.delenv(VARIABLE, raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    assert read_credentials_kind() is None
    (tmp_path / ".config" / "gcloud").mkdir(parents=True)
    (tmp_path / ".config" / "gcloud" / "application_default_credentials.json").write_text('{"type": "authorized_user"}')
    assert read_credentials_kind() == "authorized_user"
