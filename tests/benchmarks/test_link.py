"""The throttled link outlasts connections that fail."""

import socket
import struct

from benchmarks.finetune.link import throttle

PATIENCE_SECONDS = 10.0


def connect(url):
    return socket.create_connection(("127.0.0.1", int(url.rpartition(":")[2])), PATIENCE_SECONDS)


def assert_is_forwarded(url, server):
    server.settimeout(PATIENCE_SECONDS)
    with connect(url) as client:
        client.sendall(b"?")
        while True:
            with server.accept()[0] as accepted:
                if accepted.recv(1) == b"?":
                    accepted.sendall(b"!")
                    break
        assert client.recv(1) == b"!" and client.recv(1) == b""


def test_link_outlasts_a_server_that_refuses_a_connection():
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
    with throttle(f"http://127.0.0.1:{address[1]}", 1e7) as url:
        with connect(url) as refused:
            assert refused.recv(1) == b""
        with socket.create_server(address) as server:
            assert_is_forwarded(url, server)


def test_link_outlasts_cancelled_requests():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        throttle(f"http://127.0.0.1:{server.getsockname()[1]}", 1e7) as url,
    ):
        for resets in (0, 1) * 20:
            with connect(url) as cancelled:
                cancelled.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
        assert_is_forwarded(url, server)
