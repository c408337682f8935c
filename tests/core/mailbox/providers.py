"""Stand-ins for the providers' object stores: a bucket in memory, which behaves as each provider documents.

They show that the mailbox copes with the documented behavior. They can't show that the documentation is complete.
"""

import itertools
import json
import re
import threading
import time
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import unquote

from tests.core.mailbox.objectstore.scripted import Reply, Request

BUCKET = "bucket"
MIN_PART_BYTES = 5 << 20
FAULT_EVERY = 7  # writes


@dataclass(frozen=True)
class Profile:
    """How a provider differs from a perfect store.

    Attributes:
        region: The bucket's region. Requests that are signed for another one are refused.
        namespace: A path in front of the bucket.
        key_seconds: Time between two writes to one key. Earlier ones get a 429.
        counts_refusals: Whether a write whose condition fails uses up that time.
        faults: Temporary errors, which some writes get in turn.
        page_size: Most keys in a page of a listing.
        needs_keys: False if the client sends no token, as for Google's stand-in.
        has_conditions: False if conditional writes get a 501.
        takes_checksums: False if writes with optional checksums are refused.
        redirects_reads: Whether clients other than AWS's own are sent to another address for an object.
        miss_seconds: How long an object that was missing is reported as missing.
    """

    region: str | None = None
    namespace: str = ""
    key_seconds: float = 0.0
    counts_refusals: bool = False
    faults: tuple[Reply, ...] = ()
    page_size: int = 1000
    needs_keys: bool = True
    has_conditions: bool = True
    takes_checksums: bool = True
    redirects_reads: bool = False
    miss_seconds: float = 0.0


_R2 = Profile(
    key_seconds=1.0,
    faults=(Reply(400, "ClientDisconnect"), Reply(503, "ServiceUnavailable"), Reply(500, "InternalError")),
)
PROFILES = {
    "amazon": Profile(
        region="eu-west-1",
        page_size=7,  # a page may be shorter than asked for
        faults=(
            Reply(400, "XAmzContentSHA256Mismatch"),
            Reply(409, "ConditionalRequestConflict"),
            Reply(503, "SlowDown"),
            Reply(400, "RequestTimeout"),
        ),
    ),
    "r2": _R2,
    "r2-counting-refusals": replace(_R2, counts_refusals=True),  # its documentation leaves this open
    "hugging-face": Profile(region="us-east-1", namespace="/me", takes_checksums=False, redirects_reads=True),
    "backblaze": Profile(has_conditions=False, takes_checksums=False, faults=(Reply(503, "ServiceUnavailable"),)),
    "caching-gateway": Profile(miss_seconds=30.0),
    "google": Profile(
        needs_keys=False, key_seconds=1.0, faults=(Reply(408, "RequestTimeout"), Reply(503, "ServiceUnavailable"))
    ),
}


class Bucket:
    """A script for :func:`scripted` that keeps objects. It speaks the API of S3, and Google's XML API."""

    def __init__(self, profile: Profile) -> None:
        self.profile = profile
        self.objects: dict[str, bytes] = {}
        self._parts: dict[str, dict[int, bytes]] = {}
        self._written_at: dict[str, float] = {}
        self._missed_at: dict[str, float] = {}
        self._writes, self._uploads = itertools.count(1), itertools.count(1)
        self._faults = itertools.cycle(profile.faults)
        self._lock = threading.Lock()

    def __call__(self, request: Request) -> Reply:
        with self._lock:
            if request.path.startswith("/cdn/"):
                return self._read(request, request.path.removeprefix("/cdn/"))
            bucket, _, key = unquote(request.path.removeprefix(self.profile.namespace))[1:].partition("/")
            if bucket != BUCKET:
                return Reply(404, "NoSuchBucket")
            return self._refuse(request) or (self._serve_object(request, key) if key else self._serve_bucket(request))

    def _refuse(self, request: Request) -> Reply | None:
        profile = self.profile
        if profile.needs_keys and "authorization" not in request.headers:
            return Reply(403, "AccessDenied")
        if profile.region and f"/{profile.region}/s3/" not in request.headers["authorization"]:
            error = f"<Error><Code>AuthorizationHeaderMalformed</Code><Region>{profile.region}</Region></Error>"
            return Reply(400, body=error.encode(), headers={"x-amz-bucket-region": profile.region})
        if len(request.body) != int(request.headers.get("content-length", 0)):
            return Reply(400, "IncompleteBody")
        if not profile.takes_checksums and any(name.startswith("x-amz-checksum") for name in request.headers):
            return Reply(400, "InvalidArgument")
        is_whole_write = request.method == "PUT" and not request.query  # a large one would never get through
        if is_whole_write and profile.faults and next(self._writes) % FAULT_EVERY == 0:
            return next(self._faults)
        return None

    def _serve_bucket(self, request: Request) -> Reply:
        if request.method == "HEAD":
            return Reply(headers={"x-amz-bucket-region": self.profile.region or "auto"})
        if "list-type" not in request.query:
            return Reply(403, "AccessDenied")  # the credentials may not read the bucket's settings
        after = request.query.get("continuation-token") or request.query.get("start-after", "")
        keys = sorted(key for key in self.objects if key.startswith(request.query.get("prefix", "")) and key > after)
        page = keys[: self.profile.page_size]
        modified = "<LastModified>2026-01-01T00:00:00.000Z</LastModified>"
        text = "".join(
            f"<Contents><Key>{k}</Key><Size>{len(self.objects[k])}</Size>{modified}</Contents>" for k in page
        )
        text += f"<IsTruncated>{str(page != keys).lower()}</IsTruncated>"
        text += f"<NextContinuationToken>{page[-1]}</NextContinuationToken>" if page != keys else ""
        return _document("ListBucketResult", text)

    def _serve_object(self, request: Request, key: str) -> Reply:
        if "uploads" in request.query or "uploadId" in request.query:
            return self._serve_upload(request, key)
        if request.method == "PUT":
            return self._write(request, key, request.body)
        if request.method == "DELETE":
            self.objects.pop(key, None)
            return Reply(204)
        if (
            self.profile.redirects_reads
            and key in self.objects
            and "botocore" not in request.headers["user-agent"].lower()
        ):
            return Reply(302, headers={"location": f"http://{request.headers['host']}/cdn/{key}"})
        return self._read(request, key)

    def _serve_upload(self, request: Request, key: str) -> Reply:
        if "uploads" in request.query:
            self._parts[upload := str(next(self._uploads))] = {}
            return _document("InitiateMultipartUploadResult", f"<UploadId>{upload}</UploadId>")
        upload = request.query["uploadId"]
        if upload not in self._parts:
            return Reply(404, "NoSuchUpload")
        if request.method == "PUT":
            self._parts[upload][int(request.query["partNumber"])] = request.body
            return Reply()
        parts = [part for _, part in sorted(self._parts.pop(upload).items())]
        if request.method == "DELETE":
            return Reply(204)
        if len(sizes := {len(part) for part in parts[:-1]}) > 1 or min(sizes, default=MIN_PART_BYTES) < MIN_PART_BYTES:
            return Reply(400, "InvalidPart")
        reply = self._write(request, key, b"".join(parts))
        return reply if reply.code else _document("CompleteMultipartUploadResult", '<ETag>"1"</ETag>')

    def _write(self, request: Request, key: str, body: bytes) -> Reply:
        is_create = "if-none-match" in request.headers or request.headers.get("x-goog-if-generation-match") == "0"
        if is_create and not self.profile.has_conditions:
            return Reply(501, "NotImplemented")
        if time.monotonic() < self._written_at.get(key, float("-inf")) + self.profile.key_seconds:
            return Reply(429, "TooManyRequests")
        is_taken = is_create and key in self.objects
        if not is_taken or self.profile.counts_refusals:
            self._written_at[key] = time.monotonic()
        if is_taken:
            return Reply(412, "PreconditionFailed")
        self.objects[key] = body
        return Reply()

    def _read(self, request: Request, key: str) -> Reply:
        if time.monotonic() < self._missed_at.get(key, float("-inf")) + self.profile.miss_seconds:
            return Reply(404, "NoSuchKey")
        if key not in self.objects:
            self._missed_at[key] = time.monotonic()
            return Reply(404, "NoSuchKey")
        body, wanted = self.objects[key], re.fullmatch(r"bytes=(\d+)-(\d+)", request.headers.get("range", ""))
        if wanted is None:
            return Reply(body=body)
        start, stop = int(wanted[1]), min(int(wanted[2]) + 1, len(body))
        if start >= stop:
            return Reply(416, "InvalidRange")
        return Reply(206, body=body[start:stop], headers={"content-range": f"bytes {start}-{stop - 1}/{len(body)}"})


def _document(name: str, content: str) -> Reply:
    return Reply(body=f'<{name} xmlns="http://s3.amazonaws.com/doc/2006-03-01/">{content}</{name}>'.encode())


def write_google_account(path: Path, endpoint_url: str) -> Path:
    """Write the file of a service account that makes obstore use ``endpoint_url``, without signing in."""
    account = {"private_key": "", "private_key_id": "", "client_email": "", "type": "service_account"}
    path.write_text(json.dumps({**account, "gcs_base_url": endpoint_url, "disable_oauth": True}))
    return path
