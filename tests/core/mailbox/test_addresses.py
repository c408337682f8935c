import pytest

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox import open_mailbox
from gradientmail_core.mailbox.addresses import clean_address
from gradientmail_core.session.environment_variables import mailbox_from_env


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("form", ['"{}"', "'{}'", " {}", "{}\r", "{} ", '"{}"\r', "\ufeff{}", "“{}”", "\t{}\n"])
@pytest.mark.parametrize(
    "address", ["s3://bucket/run-1?endpoint_url=http://127.0.0.1:1", "memory://run", "{}/Ana's runs"]
)
def test_pasted_mailbox_is_the_clean_one(form, address, tmp_path):
    address = address.format(tmp_path)
    pasted = form.format(address)
    assert open_mailbox(pasted).url == open_mailbox(address).url
    assert mailbox_from_env({"GRADIENTMAIL_MAILBOX": pasted}) == address
    assert {path.name for path in tmp_path.iterdir()} <= {"Ana's runs"}


@pytest.mark.parametrize(
    ("address", "cause"),
    [
        ("$BUCKET", r"variable \$BUCKET,"),
        ('"$BUCKET/run-1"', r"variable \$BUCKET,"),
        ("$bucket/run-1", r"variable \$bucket,"),
        ("${BUCKET}/run-1", r"variable \$\{BUCKET\}"),
        ("$(BUCKET)/run-1", r"variable \$\(BUCKET\)"),
        ("%BUCKET%/run-1", "variable %BUCKET%"),
        ("{{ .Values.bucket }}/run-1", "variable {{"),
        ("HERE/$USER/run-1", r"variable \$USER,"),
        ("file://HERE/run-$NUMBER", r"variable \$NUMBER,"),
        ("s3://$BUCKET/run-1", r"variable \$BUCKET,"),
        ("gs://$BUCKET/run-1", r"variable \$BUCKET,"),
        ('"s3://bucket/run-1', "in front of its URL"),
        ("<s3://bucket/run-1>", "in front of its URL"),
        ("GRADIENTMAIL_MAILBOX=s3://bucket/run-1", "in front of its URL"),
        ('"/data/run-1', "starts with a quotation mark"),
        ("s3//bucket/run-1", "neither a path nor a URL"),
        ('""', "neither a path nor a URL"),
    ],
)
def test_mistake_does_not_become_a_directory(address, cause, tmp_path):
    with pytest.raises(ConfigurationError, match=cause):
        open_mailbox(address.replace("HERE", str(tmp_path)))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("name", ["$BUCKET", "run ", "run\r", "a${b}c", "%SHARE%", "¿X "])
def test_existing_directory_keeps_its_name(name, tmp_path):
    (tmp_path / name).mkdir()
    url = open_mailbox(tmp_path / name).url
    assert url == (tmp_path / name).as_uri() == open_mailbox(url).url


def test_prefix_that_may_hold_a_run_stays_usable(caplog):
    assert clean_address("gs://bucket/$RUN") == "gs://bucket/$RUN"
    assert "contains $RUN. This is used as a name" in caplog.text


def test_password_is_not_quoted():
    with pytest.raises(ConfigurationError, match="contains credentials") as caught:
        open_mailbox("s3://me:pass$WORD@bucket/run")
    assert "WORD" not in str(caught.value)


def test_relative_path_is_shown_as_the_directory_that_it_means(tmp_path, caplog):
    for address in ("./run", "my-bucket/run-1", "my-bucket/run-1"):
        open_mailbox(address)
    (message,) = caplog.messages
    assert f"my-bucket/run-1 is the new directory {tmp_path}/my-bucket/run-1 on this machine" in message
