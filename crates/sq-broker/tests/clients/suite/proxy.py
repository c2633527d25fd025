"""A reverse proxy on loopback, which ends TLS and serves each broker's console under a path of its own."""

import ssl
import threading
from contextlib import closing
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Self

from .checks import TIMEOUT


class Proxy(ThreadingHTTPServer):
    """Forwards `/NAME/PATH` to the HTTPS URL `upstreams[NAME]`. `directory` has the certificates of `Secured`."""

    def __init__(self, directory: Path, upstreams: dict[str, str]) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        tls.load_cert_chain(directory / "broker.pem", directory / "broker.key")
        self.socket = tls.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.url, self.upstreams = f"https://127.0.0.1:{self.server_port}", upstreams
        self.trust = ssl.create_default_context(cafile=directory / "ca.pem")

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def handle_error(self, *_: object) -> None:
        """A browser drops connections as it pleases."""


class Handler(BaseHTTPRequestHandler):
    server: Proxy

    def do_GET(self) -> None:
        name, _, path = self.path[1:].partition("/")
        address = self.server.upstreams[name].removeprefix("https://")
        try:
            with closing(HTTPSConnection(address, timeout=TIMEOUT, context=self.server.trust)) as upstream:
                upstream.request(self.command, f"/{path}", headers=dict(self.headers))
                response = upstream.getresponse()
                status, headers, body = response.status, response.getheaders(), response.read()
        except OSError:
            return self.send_error(502)
        self.send_response_only(status)
        for header in headers:
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)
        return None

    def do_POST(self) -> None:
        self.do_GET()

    def do_DELETE(self) -> None:
        self.do_GET()

    def log_message(self, *_: object) -> None:
        pass
