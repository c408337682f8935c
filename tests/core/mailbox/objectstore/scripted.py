"""An S3 server that sends scripted responses and records the requests."""

import contextlib
import ssl
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

from gradientmail_core.mailbox.objectstore import Credentials, S3Mailbox
from gradientmail_core.mailbox.objectstore.s3_credentials import CredentialProvider

ACCESS, SECRET, TOKEN = "AKIASCRIPTEDACCESS", "scripted-secret-key", "scripted-session-token"
SECRETS = (ACCESS, SECRET, TOKEN)
STANDARD = {"etag": '"0123456789abcdef"', "last-modified": "Sun, 29 Nov 2026 12:00:00 GMT"}  # obstore insists on both


@dataclass(frozen=True)
class Request:
    """A request that arrived."""

    method: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]
    body: bytes


@dataclass(frozen=True)
class Reply:
    """A response, sent after ``silence`` seconds without the last ``cut`` bytes of its body."""

    status: int = 200
    code: str = ""
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)
    silence: float = 0.0
    cut: int = 0

    def content(self) -> bytes:
        """The body, or an error document that quotes credentials, as stores do."""
        if not self.code:
            return self.body
        return (
            f"<Error><Code>{self.code}</Code><Message>{TOKEN}</Message><AWSAccessKeyId>{ACCESS}</AWSAccessKeyId>"
            f"<StringToSign>{SECRET}</StringToSign></Error>"
        ).encode()


Script = Callable[[Request], Reply]


class _Server(ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, request: object, client_address: object) -> None:
        """Clients may hang up at any time."""
        if not isinstance(sys.exception(), OSError):
            raise


class Endpoint:
    """A running server."""

    def __init__(self, script: Script, tls: ssl.SSLContext | None = None) -> None:
        self.script = script
        self.requests: list[Request] = []
        self.server = _Server(("127.0.0.1", 0), self._handler())
        self.server.daemon_threads = True
        self._scheme = "http" if tls is None else "https"
        if tls is not None:
            self.server.socket = tls.wrap_socket(self.server.socket, server_side=True)

    @property
    def url(self) -> str:
        """Its address."""
        return f"{self._scheme}://127.0.0.1:{self.server.server_port}"

    def mailbox(self, provider: CredentialProvider | None = None, prefix: str = "run") -> S3Mailbox:
        """A mailbox on this server."""
        return S3Mailbox("bucket", prefix, endpoint_url=self.url, credential_provider=provider or given_credentials)

    def _handler(self) -> type[BaseHTTPRequestHandler]:
        endpoint = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def answer(self) -> None:
                parts = urlsplit(self.path)
                body = self.rfile.read(int(self.headers.get("content-length") or 0))
                headers = {name.lower(): value for name, value in self.headers.items()}
                request = Request(
                    self.command, parts.path, dict(parse_qsl(parts.query, keep_blank_values=True)), headers, body
                )
                endpoint.requests.append(request)
                reply = endpoint.script(request)
                time.sleep(reply.silence)
                content = reply.content() if reply.status != 304 else b""
                with contextlib.suppress(OSError):
                    self.send_response_only(reply.status)
                    for name, value in ({"date": self.date_time_string()} | STANDARD | reply.headers).items():
                        self.send_header(name, value)
                    self.send_header("content-length", str(len(content)))
                    self.end_headers()
                    self.wfile.write(content[: len(content) - reply.cut] if self.command != "HEAD" else b"")
                    if reply.cut:
                        self.close_connection = True

            do_GET = do_PUT = do_DELETE = do_POST = do_HEAD = answer

            def log_message(self, *arguments: object) -> None:
                return

        return Handler


def given_credentials() -> Credentials:
    """The credentials that no message may contain."""
    return Credentials(ACCESS, SECRET, TOKEN)


@contextlib.contextmanager
def scripted(script: Script, tls: ssl.SSLContext | None = None) -> Iterator[Endpoint]:
    """Run a server that responds by ``script``."""
    endpoint = Endpoint(script, tls)
    thread = threading.Thread(target=endpoint.server.serve_forever, args=(0.01,), daemon=True)
    thread.start()
    try:
        yield endpoint
    finally:
        endpoint.server.shutdown()
        endpoint.server.server_close()


def in_turn(*replies: Reply) -> Script:
    """A script that sends the replies in order and then repeats the last."""
    left = list(replies)
    return lambda request: left.pop(0) if len(left) > 1 else left[0]


def listing_document(keys: list[str], token: str = "") -> bytes:
    """A page of a listing; each object has one byte."""
    contents = "".join(f"<Contents><Key>{key}</Key><Size>1</Size></Contents>" for key in keys)
    more = f"<IsTruncated>true</IsTruncated><NextContinuationToken>{token}</NextContinuationToken>"
    end = more if token else "<IsTruncated>false</IsTruncated>"
    space = "http://s3.amazonaws.com/doc/2006-03-01/"
    return f'<ListBucketResult xmlns="{space}">{contents}{end}</ListBucketResult>'.encode()
