import pytest

from gradientmail_core.mailbox.prices import (
    AZURE,
    B2,
    GCS,
    HUGGING_FACE,
    OWN_STORE,
    R2,
    S3,
    UNKNOWN_STORE,
    Prices,
    find_prices,
)


@pytest.mark.parametrize(
    ("url", "endpoint", "prices"),
    [
        ("s3://bucket/run", "", S3),
        ("s3://bucket/run?endpoint_url=https://abc.r2.cloudflarestorage.com", "", R2),
        ("s3://bucket/run", "https://abc.eu.r2.cloudflarestorage.com", R2),
        ("s3://bucket/run", "https://s3.us-west-004.backblazeb2.com", B2),
        ("s3://bucket/run", "http://localhost:9000", OWN_STORE),
        ("s3://bucket/run", "http://192.168.1.4:9000", OWN_STORE),
        ("s3://bucket/run", "http://[::1]:9000", OWN_STORE),
        ("s3://bucket/run", "http://minio.default.svc.cluster.local", OWN_STORE),
        ("s3://bucket/run", "https://s3.example.com", UNKNOWN_STORE),
        ("s3://bucket/run?endpoint_url=https://s3.hf.co/me", "", HUGGING_FACE),
        ("hf://buckets/me/bucket/run", "", HUGGING_FACE),
        ("r2://account/bucket/run", "", R2),
        ("gs://bucket/run", "", GCS),
        ("az://container/run", "", AZURE),
        ("file:///shared/run", "", OWN_STORE),
        ("memory://run", "", OWN_STORE),
    ],
)
def test_prices_follow_from_the_url(url: str, endpoint: str, prices: Prices) -> None:
    assert find_prices(url, {"AWS_ENDPOINT_URL": endpoint}) == prices


def test_downloads_cost_most() -> None:
    assert S3.cost(writes=1000, reads=10_000, bytes_down=10**9) == pytest.approx(0.005 + 0.004 + 0.09)
    assert R2.cost(0, 0, 10**12) == 0
