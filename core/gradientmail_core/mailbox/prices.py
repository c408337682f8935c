"""What stores charge for requests and downloads: list prices of 2025, without free allowances and storage."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from urllib.parse import parse_qs, urlsplit

from gradientmail_core.user_text import read_variable

BYTES_PER_GB = 1e9


@dataclass(frozen=True, slots=True)
class Prices:
    """The prices of a store in dollars: of a write or listing, of a read, and of a byte that leaves the store.

    ``store`` is the provider's name; empty if the store is your own.
    """

    store: str = ""
    write: float = 0.0
    read: float = 0.0
    egress_byte: float = 0.0

    def cost(self, writes: float, reads: float, bytes_down: float) -> float:
        """Return the price of so many requests and downloaded bytes, in dollars. Uploads are free everywhere."""
        return self.write * writes + self.read * reads + self.egress_byte * bytes_down


OWN_STORE = Prices()
S3 = Prices("Amazon S3", 5e-6, 4e-7, 0.09 / BYTES_PER_GB)
R2 = Prices("Cloudflare R2", 4.5e-6, 3.6e-7)
GCS = Prices("Google Cloud Storage", 5e-6, 4e-7, 0.12 / BYTES_PER_GB)
AZURE = Prices("Azure Blob Storage", 5.5e-6, 4.4e-7, 0.087 / BYTES_PER_GB)
B2 = Prices("Backblaze B2", 0.0, 4e-7, 0.01 / BYTES_PER_GB)

BY_NAME: Mapping[str, Prices] = {"s3": S3, "r2": R2, "gcs": GCS, "azure": AZURE, "b2": B2, "own": OWN_STORE}

_BY_SCHEME = {
    "s3": S3,
    "s3a": S3,
    "r2": R2,
    "gs": GCS,
    "gcs": GCS,
    "az": AZURE,
    "abfs": AZURE,
    "abfss": AZURE,
    "azure": AZURE,
}
_BY_ENDPOINT = {"r2.cloudflarestorage.com": R2, "backblazeb2.com": B2, "amazonaws.com": S3, "googleapis.com": GCS}


def find_prices(url: str, environment: Mapping[str, str] = os.environ) -> Prices:
    """Return the prices of the store at a mailbox's URL. A directory, or a server of your own, costs nothing."""
    parts = urlsplit(url)
    prices = _BY_SCHEME.get(parts.scheme, OWN_STORE)
    if prices is not S3:
        return prices
    endpoint = next(iter(parse_qs(parts.query).get("endpoint_url", [])), None)
    endpoint = (
        endpoint or read_variable("AWS_ENDPOINT_URL_S3", environment) or read_variable("AWS_ENDPOINT_URL", environment)
    )
    if not endpoint:
        return S3
    host = urlsplit(endpoint).hostname or ""
    return next((found for domain, found in _BY_ENDPOINT.items() if host.endswith(domain)), OWN_STORE)
