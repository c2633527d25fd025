"""A MinIO server on loopback with one bucket, and the few S3 requests that the tests make."""

import hashlib
import hmac
import http.client
import json
import secrets
import shlex
import signal
import ssl
import subprocess
import time
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, urlencode
from xml.etree import ElementTree

from .checks import TIMEOUT, CheckFailed, wait_until
from .ports import reserve_ports

BUCKET = "tiered"
PREFIX = "some/prefix"
URL = f"s3://{BUCKET}/{PREFIX}"
REGION = "us-east-1"
# The most keys that S3 returns for one request.
PAGE_KEYS = 1000
ASSUME_ROLE = {"Action": "AssumeRole", "Version": "2011-06-15"}


class Credentials(NamedTuple):
    access_key: str
    secret: str
    token: str = ""


class S3Server:
    """Keys are relative to `PREFIX`."""

    def __init__(self, minio: Path, directory: Path) -> None:
        self._minio, self._directory = minio.resolve(), directory
        self._port, self._guard = reserve_ports()
        self._address = f"127.0.0.1:{self._port}"
        self.endpoint = f"http://{self._address}"
        self._process: subprocess.Popen[bytes] | None = None
        self.root = Credentials("tester", secrets.token_hex(20))
        self.ca: Path | None = None

    def use_private_ca(self) -> None:
        """Makes the next start serve HTTPS, with a certificate that `ca` has signed."""
        folder = self._directory / "minio/.minio/certs"
        folder.mkdir(parents=True)
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        script = f"""{request} -subj /CN=ca -keyout ca.key -out ca.pem -addext keyUsage=keyCertSign
            {request} -subj /CN=s3 -keyout private.key -out public.crt -CA ca.pem -CAkey ca.key \
                -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"""
        subprocess.run(["sh", "-ec", script], cwd=folder, capture_output=True, check=True)
        self.endpoint, self.ca = f"https://{self._address}", folder / "ca.pem"

    def close(self) -> None:
        self.kill()
        self._guard.close()

    def start(self) -> None:
        home, log_path = self._directory / "minio", self._directory / "minio.txt"
        variables = {"HOME": str(home), "MINIO_ROOT_USER": self.root.access_key}
        variables |= {"MINIO_ROOT_PASSWORD": self.root.secret}
        variables |= dict.fromkeys(("MINIO_BROWSER", "MINIO_UPDATE", "MINIO_CALLHOME_ENABLE"), "off")
        (home / "data").mkdir(parents=True, exist_ok=True)
        command = [str(self._minio), "server", f"--address={self._address}", str(home / "data")]
        with log_path.open("ab") as log:
            process = subprocess.Popen(command, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self._process = process

        def is_ready() -> bool:
            if process.poll() is not None:
                raise CheckFailed(f"minio exited with code {process.returncode}\n{log_path.read_text()[-1500:]}")
            try:
                has_bucket = self._send("PUT", f"/{BUCKET}")[0] in (http.client.OK, http.client.CONFLICT)
                # MinIO's STS starts after its S3 API.
                return has_bucket and self._send("POST", "/", body=urlencode(ASSUME_ROLE).encode())[0] == http.client.OK
            except ConnectionError:
                return False

        wait_until(is_ready, "the S3 server has its bucket and issues credentials")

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

    def temporary_credentials(self, *actions: str) -> Credentials:
        """Credentials with a session token, from the server's own STS. They allow all actions, or only these."""
        form = dict(ASSUME_ROLE)
        allowed = {"Effect": "Allow", "Action": [f"s3:{each}" for each in actions], "Resource": ["arn:aws:s3:::*"]}
        form |= {"Policy": json.dumps({"Version": "2012-10-17", "Statement": [allowed]})} if actions else {}
        answer = ElementTree.fromstring(self._call("POST", "/", body=urlencode(form).encode()))
        fields = ("AccessKeyId", "SecretAccessKey", "SessionToken")
        return Credentials(*(answer.findtext(f".//{{*}}{field}", "") for field in fields))

    def wrap(self, sq: Path, credentials: Credentials, *more: str) -> Path:
        """Returns a script that runs `sq` with only these credentials, this endpoint and `more` in its environment.

        sq would otherwise inherit a proxy, or look for credentials on the network.
        """
        variables = [f"AWS_ACCESS_KEY_ID={credentials.access_key}", f"AWS_SECRET_ACCESS_KEY={credentials.secret}"]
        variables += [f"AWS_SESSION_TOKEN={credentials.token}"] if credentials.token else []
        variables += [f"SQ_REMOTE_ENDPOINT={self.endpoint}", *more]
        script = f'#!/bin/sh\nexec env -i {shlex.join([*variables, str(sq.resolve())])} "$@"\n'
        path = self._directory / f"sq-{secrets.token_hex(4)}"
        # If this process wrote the file, another thread's fork could keep it open and make it fail to run.
        subprocess.run(["sh", "-c", 'cat >"$0" && chmod +x "$0"', path], input=script.encode(), check=True)
        return path

    def put(self, key: str) -> None:
        self._call("PUT", f"/{BUCKET}/{PREFIX}/{key}", body=b"x")

    def list_page(self, folder: str, after: str = "") -> dict[str, str]:
        """The ETags of one page of a listing, by key."""
        query = {"list-type": "2", "prefix": f"{PREFIX}/{folder}"}
        query |= {"start-after": f"{PREFIX}/{after}"} if after else {}
        objects = ElementTree.fromstring(self._call("GET", f"/{BUCKET}", query)).iterfind("{*}Contents")
        return {
            each.findtext("{*}Key", "").removeprefix(f"{PREFIX}/"): each.findtext("{*}ETag", "").strip('"')
            for each in objects
        }

    def list_all(self, folder: str) -> dict[str, str]:
        objects: dict[str, str] = {}
        while page := self.list_page(folder, max(objects, default="")):
            objects |= page
        return objects

    def _call(self, method: str, path: str, query: dict[str, str] | None = None, body: bytes = b"") -> bytes:
        status, answer = self._send(method, path, query, body)
        if status != http.client.OK:
            raise CheckFailed(f"{method} {path}: status {status}: {answer[:500]!r}")
        return answer

    def _send(
        self, method: str, path: str, query: dict[str, str] | None = None, body: bytes = b""
    ) -> tuple[int, bytes]:
        """Signs with AWS Signature Version 4. Only STS is called with POST."""
        stamp, digest = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), hashlib.sha256(body).hexdigest()
        scope = f"{stamp[:8]}/{REGION}/{'sts' if method == 'POST' else 's3'}/aws4_request"
        headers = {"content-type": "application/x-www-form-urlencoded"} if method == "POST" else {}
        headers |= {"host": self._address, "x-amz-content-sha256": digest, "x-amz-date": stamp}
        arguments, names = urlencode(sorted((query or {}).items()), quote_via=quote), ";".join(headers)
        request = "\n".join([method, path, arguments, *map(":".join, headers.items()), "", names, digest])
        text = f"AWS4-HMAC-SHA256\n{stamp}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
        signature = f"AWS4{self.root.secret}".encode()
        for part in (*scope.split("/"), text):
            signature = hmac.digest(signature, part.encode(), "sha256")
        headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={self.root.access_key}/{scope}, "
            f"SignedHeaders={names}, Signature={signature.hex()}"
        )
        connection = http.client.HTTPConnection(self._address, timeout=TIMEOUT)
        if self.ca:
            context = ssl.create_default_context(cafile=self.ca)
            connection = http.client.HTTPSConnection(self._address, timeout=TIMEOUT, context=context)
        try:
            connection.request(method, f"{path}?{arguments}" if arguments else path, body, headers)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()
