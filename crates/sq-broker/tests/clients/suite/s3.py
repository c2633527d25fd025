"""A MinIO server on loopback with one bucket, and the few S3 requests that the tests make."""

import hashlib
import hmac
import http.client
import json
import secrets
import time
from pathlib import Path
from urllib.parse import quote, urlencode
from xml.etree import ElementTree

from .bucket import BUCKET, PREFIX, BucketServer, Credentials, Response
from .checks import CheckFailed

URL = f"s3://{BUCKET}/{PREFIX}"
REGION = "us-east-1"
ASSUME_ROLE = {"Action": "AssumeRole", "Version": "2011-06-15"}


class S3Server(BucketServer):
    url = URL

    def __init__(self, minio: Path, directory: Path) -> None:
        super().__init__(directory)
        self._minio = minio.resolve()
        self.root = self._key = Credentials("tester", secrets.token_hex(20))

    def start(self) -> None:
        home = self._directory / "minio"
        variables = {"HOME": str(home), "MINIO_ROOT_USER": self._key.access_key}
        variables |= {"MINIO_ROOT_PASSWORD": self._key.secret}
        variables |= dict.fromkeys(("MINIO_BROWSER", "MINIO_UPDATE", "MINIO_CALLHOME_ENABLE"), "off")
        (home / "data").mkdir(parents=True, exist_ok=True)
        flags = [f"--address={self._address}", *([f"--certs-dir={self.ca.parent}"] if self.ca else [])]

        def is_ready() -> bool:
            has_bucket = self._send("PUT", f"/{BUCKET}").status in (http.client.OK, http.client.CONFLICT)
            # MinIO's STS starts after its S3 API.
            return has_bucket and self._send("POST", "/", body=urlencode(ASSUME_ROLE).encode()).status == http.client.OK

        self._launch([str(self._minio), "server", *flags, str(home / "data")], variables, is_ready)

    def temporary_credentials(self, *actions: str) -> Credentials:
        """Credentials with a session token, from the server's own STS. They allow all actions, or only these."""
        form = dict(ASSUME_ROLE)
        allowed = {"Effect": "Allow", "Action": [f"s3:{each}" for each in actions], "Resource": ["arn:aws:s3:::*"]}
        form |= {"Policy": json.dumps({"Version": "2012-10-17", "Statement": [allowed]})} if actions else {}
        answer = ElementTree.fromstring(self._call("POST", "/", body=urlencode(form).encode()))
        fields = ("AccessKeyId", "SecretAccessKey", "SessionToken")
        return Credentials(*(answer.findtext(f".//{{*}}{field}", "") for field in fields))

    def variables(self, credentials: Credentials) -> list[str]:
        variables = [f"AWS_ACCESS_KEY_ID={credentials.access_key}", f"AWS_SECRET_ACCESS_KEY={credentials.secret}"]
        return variables + ([f"AWS_SESSION_TOKEN={credentials.token}"] if credentials.token else [])

    def put(self, key: str) -> None:
        self._call("PUT", f"/{BUCKET}/{PREFIX}/{key}", body=b"x")

    def list_page(self, folder: str, after: str = "") -> dict[str, str]:
        query = {"list-type": "2", "prefix": f"{PREFIX}/{folder}"}
        query |= {"start-after": f"{PREFIX}/{after}"} if after else {}
        objects = ElementTree.fromstring(self._call("GET", f"/{BUCKET}", query)).iterfind("{*}Contents")
        return {
            each.findtext("{*}Key", "").removeprefix(f"{PREFIX}/"): each.findtext("{*}ETag", "").strip('"')
            for each in objects
        }

    def keep_deleted(self) -> None:
        """Turns versioning on."""
        body = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
        self._call("PUT", f"/{BUCKET}", {"versioning": ""}, body)

    def forget_deleted(self) -> None:
        """Removes the old versions, and leaves their delete markers."""
        for each in ElementTree.fromstring(self._call("GET", f"/{BUCKET}", {"versions": ""})).iterfind("{*}Version"):
            if each.findtext("{*}IsLatest") == "false":
                version = {"versionId": each.findtext("{*}VersionId", "")}
                self._send("DELETE", f"/{BUCKET}/{each.findtext('{*}Key')}", version)

    def has_parts(self, key: str) -> bool:
        # The ETag of a multipart upload ends with its number of parts.
        return self.list_page(key)[key].endswith(("-2", "-3"))

    def _call(self, method: str, path: str, query: dict[str, str] | None = None, body: bytes = b"") -> bytes:
        status, answer, _ = self._send(method, path, query, body)
        if status != http.client.OK:
            raise CheckFailed(f"{method} {path}: status {status}: {answer[:500]!r}")
        return answer

    def _send(
        self, method: str, path: str, query: dict[str, str] | None = None, body: bytes = b"", **more: str
    ) -> Response:
        """Signs with AWS Signature Version 4. Only STS has the path `/`. `more` has further headers."""
        stamp, digest = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), hashlib.sha256(body).hexdigest()
        scope = f"{stamp[:8]}/{REGION}/{'sts' if path == '/' else 's3'}/aws4_request"
        headers = {"content-type": "application/x-www-form-urlencoded"} if path == "/" else more
        headers |= {"host": self._address, "x-amz-content-sha256": digest, "x-amz-date": stamp}
        headers = dict(sorted(headers.items()))
        arguments, names = urlencode(sorted((query or {}).items()), quote_via=quote), ";".join(headers)
        request = "\n".join([method, path, arguments, *map(":".join, headers.items()), "", names, digest])
        text = f"AWS4-HMAC-SHA256\n{stamp}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
        signature = f"AWS4{self._key.secret}".encode()
        for part in (*scope.split("/"), text):
            signature = hmac.digest(signature, part.encode(), "sha256")
        headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={self._key.access_key}/{scope}, "
            f"SignedHeaders={names}, Signature={signature.hex()}"
        )
        return self._exchange(method, f"{path}?{arguments}" if arguments else path, headers, body)
