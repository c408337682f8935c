"""The local web server of ``gradientmail status --serve``."""

import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Self

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.inspect.report import RunReport
from gradientmail_core.tools.cli.report_page import encode_report, render_page


class ReportServer(ThreadingHTTPServer):
    """A local web server for a run's page of charts. It runs on a background thread while its context is open.

    Assign :attr:`report` at any time to update the page. Only this computer can connect. The constructor raises
    :class:`ConfigurationError` if the port can't be used.
    """

    def __init__(self, report: RunReport, port: int) -> None:
        self.report = report
        try:
            super().__init__(("127.0.0.1", port), _Handler)
        except OverflowError:
            raise ConfigurationError(f"There is no port {port}.", "Choose a --port up to 65535.") from None
        except OSError as error:
            raise ConfigurationError(
                f"Port {port} can't be used: {error.strerror}.", "Choose another --port."
            ) from error
        self.url = f"http://127.0.0.1:{self.server_port}"

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, name="report server", daemon=True).start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    """Answers the browser's requests for a run's report, without logging them."""

    server: ReportServer

    def do_GET(self) -> None:
        """Send the HTML page for ``/``, the report as JSON for ``/data.json``, and 404 for any other path."""
        if self.path == "/":
            content_type = "text/html; charset=utf-8"
            body = render_page(self.server.report, is_live=True).encode()
        elif self.path == "/data.json":
            content_type = "application/json"
            body = encode_report(self.server.report).encode()
        else:
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *arguments: object) -> None:
        """Log nothing. The base class would print a line for each request."""
