"""The stores' prices for requests and downloads: list prices of 2025, without free allowances and storage.

Special cases (Costs):

* A store at an unknown public address counts with Amazon's prices for requests, and $0.01 for each downloaded GB.
  Downloads also count within the bucket's own region. In both cases, raise ``max_cost`` if you pay less.
* Without ``GRADIENTMAIL_TRAFFIC_PRICE``, a machine at Amazon, Google or Azure counts $0.09 to $0.12 for each GB that it
  sends to another provider, except in Colab and Kaggle. The machine that computes a merge sets the next interval by its
  own prices.
* The budget leaves out joining, remote checkpoints and storage.
* A free Hugging Face account has 1,000 API requests in five minutes. The run warns you if it needs more, but doesn't
  slow down, because the Hub doesn't say whether a bucket's requests count.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from ipaddress import ip_address
from urllib.parse import parse_qs, urlsplit

from gradientmail_core.mailbox.aws_profile import read_endpoint_variable

BYTES_PER_GB = 1e9
QUOTA_SECONDS = 300.0


@dataclass(frozen=True, slots=True)
class Prices:
    """The prices of using a store from one machine, in dollars.

    Attributes:
        store: The store's name. Empty for your own directory or server.
        write: Price of a write or a listing.
        read: Price of a read.
        egress_byte: Price of a byte that leaves the store.
        sent_byte: Price that the machine's own provider bills for an uploaded byte.
        received_byte: Price that the machine's own provider bills for a downloaded byte.
        quota: Requests other than reads that an account may make in five minutes. 0 if there is no limit.
    """

    store: str = ""
    write: float = 0.0
    read: float = 0.0
    egress_byte: float = 0.0
    sent_byte: float = 0.0
    received_byte: float = 0.0
    quota: int = 0

    def cost(self, writes: float, reads: float, bytes_down: float) -> float:
        """Return the dollars that the store charges for requests and downloads. No store charges for uploads."""
        return self.write * writes + self.read * reads + self.egress_byte * bytes_down

    def count_provider_dollars(self, bytes_up: float, bytes_down: float) -> float:
        """Return the dollars that the machine's own provider charges for this traffic."""
        return self.sent_byte * bytes_up + self.received_byte * bytes_down

    def with_provider(self, sent_gb: float, received_gb: float) -> "Prices":
        """Return a copy with the traffic prices of the machine's own provider, given in dollars per GB."""
        return replace(self, sent_byte=sent_gb / BYTES_PER_GB, received_byte=received_gb / BYTES_PER_GB)


OWN_STORE = Prices()
S3 = Prices("Amazon S3", write=5e-6, read=4e-7, egress_byte=0.09 / BYTES_PER_GB)
R2 = Prices("Cloudflare R2", write=4.5e-6, read=3.6e-7)
GCS = Prices("Google Cloud Storage", write=5e-6, read=4e-7, egress_byte=0.12 / BYTES_PER_GB)
AZURE = Prices("Azure Blob Storage", write=5.5e-6, read=4.4e-7, egress_byte=0.087 / BYTES_PER_GB)
B2 = Prices("Backblaze B2", write=0.0, read=4e-7, egress_byte=0.01 / BYTES_PER_GB)
HUGGING_FACE = Prices("Hugging Face", quota=1000)
"""The Hub's limit for a free account. Its documentation doesn't say whether requests to the S3 gateway count."""
UNKNOWN_STORE = Prices("a typical store", S3.write, S3.read, B2.egress_byte)
"""A guess for other providers. They compete with cheap downloads, and some charge for requests as Amazon does."""

BY_NAME: Mapping[str, Prices] = {
    "s3": S3,
    "r2": R2,
    "gcs": GCS,
    "azure": AZURE,
    "b2": B2,
    "hf": HUGGING_FACE,
    "other": UNKNOWN_STORE,
    "own": OWN_STORE,
}

_BY_SCHEME = {
    "s3": S3,
    "r2": R2,
    "hf": HUGGING_FACE,
    "gs": GCS,
    "gcs": GCS,
    "az": AZURE,
    "abfs": AZURE,
    "abfss": AZURE,
}
_BY_ENDPOINT = {
    "r2.cloudflarestorage.com": R2,
    "backblazeb2.com": B2,
    "amazonaws.com": S3,
    "googleapis.com": GCS,
    "s3.hf.co": HUGGING_FACE,
}
_PRIVATE_DOMAINS = (".localhost", ".local", ".localdomain", ".lan", ".internal", ".home.arpa", ".svc", ".ts.net")


def find_prices(url: str, environment: Mapping[str, str] = os.environ) -> Prices:
    """Return the prices of the store at a mailbox's URL. A directory, or a server at a private address, is free."""
    parts = urlsplit(url)
    prices = _BY_SCHEME.get(parts.scheme, OWN_STORE)
    if prices is not S3:
        return prices

    # An s3:// URL may lead to any provider, so the endpoint decides.
    endpoint = next(iter(parse_qs(parts.query).get("endpoint_url", [])), None)
    endpoint = endpoint or read_endpoint_variable(environment)
    if not endpoint:
        return S3
    host = urlsplit(endpoint).hostname or ""
    for domain, provider_prices in _BY_ENDPOINT.items():
        if host.endswith(domain):
            return provider_prices
    return OWN_STORE if _is_private(host) else UNKNOWN_STORE


def _is_private(host: str) -> bool:
    """Return True if ``host`` is a private IP address, or a name in a local network."""
    try:
        return not ip_address(host).is_global
    except ValueError:
        return "." not in host or host.endswith(_PRIVATE_DOMAINS)
