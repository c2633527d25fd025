"""What the servers that stand in for S3, Azure and Google Cloud have in common."""

import http.client
import secrets
import shlex
import signal
import ssl
import subprocess
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack, suppress
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

from .checks import TIMEOUT, CheckFailed, wait_until
from .ports import reserve_ports

BUCKET = "tiered"
PREFIX = "some/prefix"


class Credentials(NamedTuple):
    access_key: str
    secret: str
    token: str = ""


class Request(NamedTuple):
    method: str
    target: str
    headers: Message
    body: bytes


class Response(NamedTuple):
    status: int
    body: bytes
    headers: tuple[tuple[str, str], ...] = ()


class BucketServer(ABC):
    """A process on loopback with one bucket. Keys are relative to `PREFIX`."""

    url: str
    root: Credentials
    # The most keys that the service returns for one request.
    page_keys = 1000

    def __init__(self, directory: Path) -> None:
        self._directory, self._cleanup = directory, ExitStack()
        self._port, guard = reserve_ports()
        self._cleanup.enter_context(guard)
        self._address = f"127.0.0.1:{self._port}"
        self.endpoint = f"http://{self._address}"
        self._process: subprocess.Popen[bytes] | None = None
        self.ca: Path | None = None

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    def temporary_credentials(self) -> Credentials: ...

    @abstractmethod
    def variables(self, credentials: Credentials) -> list[str]:
        """What `sq` needs to log in, without asking any server that the test has not started."""

    @abstractmethod
    def put(self, key: str) -> None: ...

    @abstractmethod
    def list_page(self, folder: str, after: str = "") -> dict[str, str]:
        """The ETags of one page of a listing, by key."""

    @abstractmethod
    def has_parts(self, key: str) -> bool:
        """Whether the object was uploaded in several parts."""

    def use_private_ca(self) -> None:
        """Makes the next start serve HTTPS, with a certificate that `ca` has signed."""
        folder = self._directory / "certificates"
        folder.mkdir(parents=True)
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        script = f"""{request} -subj /CN=ca -keyout ca.key -out ca.pem -addext keyUsage=keyCertSign
            {request} -subj /CN=s3 -keyout private.key -out public.crt -CA ca.pem -CAkey ca.key \
                -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"""
        subprocess.run(["sh", "-ec", script], cwd=folder, capture_output=True, check=True)
        self.endpoint, self.ca = f"https://{self._address}", folder / "ca.pem"

    def close(self) -> None:
        self.kill()
        self._cleanup.close()

    def kill(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()

    def pause(self) -> None:
        if self._process:
            self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        if self._process:
            self._process.send_signal(signal.SIGCONT)

    def wrap(self, sq: Path, credentials: Credentials, *more: str) -> Path:
        """Returns a script that runs `sq` with only these credentials, this endpoint and `more` in its environment.

        sq would otherwise inherit a proxy, or look for credentials on the network.
        """
        variables = [*self.variables(credentials), f"SQ_REMOTE_ENDPOINT={self.endpoint}", *more]
        script = f'#!/bin/sh\nexec env -i {shlex.join([*variables, str(sq.resolve())])} "$@"\n'
        path = self._directory / f"sq-{secrets.token_hex(4)}"
        # If this process wrote the file, another thread's fork could keep it open and make it fail to run.
        subprocess.run(["sh", "-c", 'cat >"$0" && chmod +x "$0"', path], input=script.encode(), check=True)
        return path

    def list_all(self, folder: str) -> dict[str, str]:
        objects: dict[str, str] = {}
        while page := self.list_page(folder, max(objects, default="")):
            objects |= page
        return objects

    def _credential_variable(self, name: str, value: str) -> list[str]:
        """Sets nothing without a name. If the variable takes a path, the value goes into a new file."""
        if name.endswith(("_FILE", "_CREDENTIALS")):
            path = self._directory / f"credential-{secrets.token_hex(4)}"
            path.write_text(value)
            value = str(path)
        return [f"{name}={value}"] if name else []

    def _launch(self, command: list[str], variables: dict[str, str], is_ready: Callable[[], bool]) -> None:
        log_path = self._directory / "bucket-server.txt"
        with log_path.open("ab") as log:
            process = subprocess.Popen(command, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._process = process

        def has_started() -> bool:
            if process.poll() is not None:
                raise CheckFailed(f"{command[0]} exited with code {process.returncode}\n{log_path.read_text()[-1500:]}")
            try:
                return is_ready()
            except ConnectionError:
                return False

        wait_until(has_started, "the server has its bucket")

    def _exchange(self, method: str, target: str, headers: dict[str, str], body: bytes) -> Response:
        connection = http.client.HTTPConnection(self._address, timeout=TIMEOUT)
        if self.ca:
            context = ssl.create_default_context(cafile=self.ca)
            connection = http.client.HTTPSConnection(self._address, timeout=TIMEOUT, context=context)
        try:
            connection.request(method, target, body, headers)
            response = connection.getresponse()
            return Response(response.status, response.read(), tuple(response.getheaders()))
        finally:
            connection.close()

    def _serve(self, answer: Callable[[Request], Response]) -> str:
        """Answers on another port, with the same certificate if there is one. Returns the address."""

        class Handler(BaseHTTPRequestHandler):
            def respond(self) -> None:
                body = self.rfile.read(int(self.headers.get("content-length", 0)))
                # During an outage, the client sees its connection close.
                with suppress(OSError, http.client.HTTPException):
                    response = answer(Request(self.command, self.path, self.headers, body))
                    self.send_response_only(response.status)
                    for name, value in response.headers or (("Content-Length", str(len(response.body))),):
                        self.send_header(name, value)
                    self.end_headers()
                    self.wfile.write(response.body)

            do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = respond

        class Server(ThreadingHTTPServer):
            request_queue_size = 128

        server = self._cleanup.enter_context(Server(("127.0.0.1", 0), Handler))
        if self.ca:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(self.ca.with_name("public.crt"), self.ca.with_name("private.key"))
            server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self._cleanup.callback(server.shutdown)
        return f"127.0.0.1:{server.server_port}"
