import pytest

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.mailbox import open_mailbox
from gradientmail_core.mailbox.urls import S3Location, clean_address, make_s3_location, parse_s3_url, parse_store_url
from gradientmail_core.session.runtime.environment_variables import mailbox_from_env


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


@pytest.fixture(autouse=True)
def no_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_REGION", "AWS_DEFAULT_REGION"):
        monkeypatch.delenv(name, raising=False)


def test_amazon_urls() -> None:
    assert parse_s3_url("s3://bucket/some/run") == S3Location("bucket", "some/run")
    assert parse_s3_url("s3://bucket?region=eu-west-1") == S3Location("bucket", "", region="eu-west-1")
    assert parse_s3_url("s3://dotted.bucket/run").path_style


def test_url_with_another_endpoint() -> None:
    assert parse_s3_url("s3://bucket/run/?endpoint_url=https://host:9000/&max_concurrency=4") == S3Location(
        "bucket", "run", "https://host:9000", "us-east-1", "when_required", path_style=True, max_concurrency=4
    )


def test_urls_of_other_stores() -> None:
    assert parse_s3_url("hf://me/bucket/runs/1") == S3Location(
        "bucket", "runs/1", "https://s3.hf.co/me", "us-east-1", "when_required", path_style=True
    )
    assert parse_s3_url("r2://account/bucket/run") == S3Location(
        "bucket",
        "run",
        "https://account.r2.cloudflarestorage.com",
        "auto",
        "when_required",
        path_style=True,
    )
    plain = S3Location("bucket", "run", "http://host:9000", "us-east-1", "when_required", path_style=True)
    assert parse_s3_url("minio://host:9000/bucket/run?tls=false") == plain
    assert parse_s3_url("ceph://host/bucket").endpoint_url == "https://host"


def test_defaults_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://other:1")
    monkeypatch.setenv("AWS_DEFAULT_REGION", "eu-north-1")
    assert make_s3_location("bucket").endpoint_url == "http://other:1"
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://s3:2")
    location = make_s3_location("bucket")
    assert (location.endpoint_url, location.region) == ("http://s3:2", "eu-north-1")
    assert make_s3_location("bucket", region="here", endpoint_url="http://given:3").endpoint_url == "http://given:3"


def test_explicit_settings_win() -> None:
    location = make_s3_location("bucket", endpoint_url="http://host", request_checksums="when_supported", region="x")
    assert (location.request_checksums, location.region) == ("when_supported", "x")


@pytest.mark.parametrize("url", ["s3://bucket/run", "s3://bucket", "s3://bucket/run?endpoint_url=http://host:1"])
def test_url_round_trip(url: str) -> None:
    location = parse_s3_url(url)
    assert parse_s3_url(location.url) == location
    assert location.url == url


@pytest.mark.parametrize(
    "url",
    [
        "s3:///run",
        "s3://bucket/a/../b",
        "s3://bucket/.hidden",
        "s3://bu cket/run",
        "s3://bucket/run?regoin=x",
        "s3://bucket/run?client=boto3",
        "s3://bucket/run?request_checksums=never",
        "s3://bucket/run?max_concurrency=0",
        "s3://bucket/run?max_concurrency=many",
        "s3://bucket/run?endpoint_url=host:9000",
        "s3://bucket/run?endpoint_url=ftp://host",
        "s3://bucket/run?endpoint_url=http://host?x=1",
        "r2://account",
        "hf://me",
        "minio://host:9000",
        "minio://host/bucket?tls=maybe",
    ],
)
def test_invalid_urls(url: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        parse_s3_url(url)
    assert caught.value.remedy


@pytest.mark.parametrize(
    "url",
    ["s3://AKIACANARY:canary-secret@bucket/run", "s3://bucket/run?endpoint_url=http://AKIACANARY:canary-secret@host"],
)
def test_credentials_in_urls_are_refused(url: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        parse_s3_url(url)
    assert "canary" not in str(caught.value).lower()


def test_url_parts() -> None:
    parts = parse_store_url("GS://bucket//a/b/?account=x")
    assert (parts.scheme, parts.host, parts.path, parts.query) == ("gs", "bucket", ("a", "b"), {"account": "x"})


def test_hugging_face_writes_buckets_in_front() -> None:
    assert parse_s3_url("hf://buckets/me/bucket/runs/1") == parse_s3_url("hf://me/bucket/runs/1")
    for url in ("hf://buckets", "hf://buckets/me"):
        with pytest.raises(ConfigurationError, match="no bucket"):
            parse_s3_url(url)
