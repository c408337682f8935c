import json

import pytest

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox import open_mailbox
from gradientmail_core.mailbox.objectstore import client_library_choice, fsspec
from gradientmail_core.mailbox.objectstore.google_credentials import VARIABLE, read_credentials_kind


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setenv(VARIABLE, str(tmp_path / "key.json"))
    return tmp_path / "key.json"


@pytest.mark.parametrize("kind", ["external_account", "impersonated_service_account"])
def test_other_credentials_use_gcsfs(kind, file, monkeypatch):
    file.write_text(json.dumps({"type": kind}))
    monkeypatch.setattr(client_library_choice, "_is_installed", lambda library: library == "obstore")
    with pytest.raises(ConfigurationError, match=f"'{kind}' work only with gcsfs. Run: pip install gcsfs"):
        open_mailbox("gs://bucket/run")
    opened = []
    monkeypatch.setattr(client_library_choice, "_is_installed", lambda library: True)
    monkeypatch.setattr(fsspec, "open_file_system", opened.append)
    open_mailbox("gs://bucket/run")
    assert opened == ["gs"]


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
