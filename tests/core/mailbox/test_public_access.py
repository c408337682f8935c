"""A bucket that anybody can read gets no model, unless the run is encrypted or the user allows it."""

import json

import pytest
import torch

from gradientmail_core import Session
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.launcher.store_check import check_store
from gradientmail_core.mailbox.urls import parse_s3_url
from tests.core.mailbox import servers

SECRET = "a secret that is long enough"


@pytest.fixture
def bucket(monkeypatch, request):
    """A server whose bucket anybody can read."""
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", servers.ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", servers.SECRET_KEY)
    monkeypatch.delenv("GRADIENTMAIL_ALLOW_PUBLIC", raising=False)
    with servers.moto() as server:
        public = servers.S3Server(server.endpoint_url, f"public-{abs(hash(request.node.name))}")
        rule = {"Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": f"arn:aws:s3:::{public.bucket}/*"}
        client = servers.client(server.endpoint_url)
        client.create_bucket(Bucket=public.bucket)
        client.put_bucket_policy(Bucket=public.bucket, Policy=json.dumps({"Statement": [rule]}))
        yield public


def train(url, **options):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with Session(model, mailbox=url, split_work=True, **options).attach(optimizer) as session:
        for _ in session.split(range(2)):
            model(torch.ones(2)).sum().backward()
            optimizer.step()


def count_objects(bucket):
    return servers.client(bucket.endpoint_url).list_objects_v2(Bucket=bucket.bucket)["KeyCount"]


@pytest.mark.parametrize("secret", [None, SECRET])
def test_public_bucket_is_refused_and_stays_empty(bucket, secret):
    url = bucket.url("run")
    with pytest.raises(ConfigurationError, match="Anybody can read"):
        train(url, secret=secret)
    with pytest.raises(ConfigurationError, match="Anybody can read"):
        check_store(url, secret=None, encrypt=False, splits_work=True)
    assert count_objects(bucket) == 0


def test_encrypted_run_may_use_a_public_bucket(bucket):
    train(bucket.url("run"), secret=SECRET, encrypt=True)
    assert count_objects(bucket) > 0


def test_user_may_allow_a_public_bucket(bucket, monkeypatch):
    monkeypatch.setenv("GRADIENTMAIL_ALLOW_PUBLIC", "1")
    train(bucket.url("run"))
    assert count_objects(bucket) > 0


def test_hugging_face_is_asked_where_its_visitors_download():
    assert parse_s3_url("hf://buckets/me/runs/1").web_address == "https://huggingface.co/buckets/me/runs/resolve"
