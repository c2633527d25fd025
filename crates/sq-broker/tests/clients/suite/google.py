"""A stand-in for Google Cloud Storage and its metadata server.

sq uses Google's XML API, which has S3's requests and answers with other credentials. So a proxy checks the token, and
passes the request on to MinIO. fake-gcs-server lacks that API's uploads and copies.
"""

import base64
import json
import secrets
import time
from http import HTTPStatus
from pathlib import Path
from urllib.parse import parse_qsl, quote, unquote, urlsplit

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from .bucket import BUCKET, PREFIX, Credentials, Request, Response
from .s3 import S3Server

EMAIL = "sq@example.invalid"
TOKEN_PATH = "/computeMetadata/v1/instance/service-accounts/default/token"
REFUSAL = b"<Error><Code>AuthenticationRequired</Code><Message>Authentication required.</Message></Error>"


def new_key() -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(public_exponent=65537, key_size=2048)


def service_account(name: str, key: rsa.RSAPrivateKey) -> Credentials:
    """The secret is the key without the lines around it, so that a search for its ends finds only this key."""
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    return Credentials(name, "".join(pem.splitlines()[1:-1]))


class GoogleServer(S3Server):
    """The `access_key` of a credential is the name of its variable, or empty for a workload identity."""

    url = f"gs://{BUCKET}/{PREFIX}"

    def __init__(self, minio: Path, directory: Path) -> None:
        super().__init__(minio, directory)
        self._private_key, self._token = new_key(), secrets.token_hex(40)
        self.root = service_account("GOOGLE_APPLICATION_CREDENTIALS", self._private_key)
        self.endpoint, self._metadata = f"http://{self._serve(self._forward)}", self._serve(self._issue)
        # `None` without a soft delete policy.
        self._soft_deleted: list[str] | None = None

    def keep_deleted(self) -> None:
        self._soft_deleted = []

    def forget_deleted(self) -> None:
        self._soft_deleted = []

    def temporary_credentials(self, *actions: str) -> Credentials:
        """A workload identity, as in GKE."""
        if actions:
            raise ValueError("the proxy has no permissions")
        return Credentials("", "", self._token)

    def other_credentials(self) -> list[Credentials]:
        return [service_account("GOOGLE_SERVICE_ACCOUNT_KEY", self._private_key)]

    def variables(self, credentials: Credentials) -> list[str]:
        # If the host fails, the client tries the IP address, so both must be replaced.
        variables = [f"GCE_METADATA_HOST={self._metadata}", f"GCE_METADATA_IP={self._metadata}"]
        name, secret, _ = credentials
        pem = f"-----BEGIN PRIVATE KEY-----\n{secret}\n-----END PRIVATE KEY-----\n"
        value = json.dumps(
            {"type": "service_account", "client_email": EMAIL, "private_key_id": "1", "private_key": pem}
        )
        return variables + self._credential_variable(name, value)

    def _issue(self, request: Request) -> Response:
        if urlsplit(request.target).path != TOKEN_PATH or request.headers["metadata-flavor"] != "Google":
            return Response(HTTPStatus.NOT_FOUND, b"")
        return Response(HTTPStatus.OK, json.dumps({"access_token": self._token, "expires_in": 3600}).encode())

    def _is_signed(self, token: str) -> bool:
        try:
            _, claims, signature = (base64.urlsafe_b64decode(f"{part}==") for part in token.split("."))
            signed = token.rpartition(".")[0].encode()
            self._private_key.public_key().verify(signature, signed, padding.PKCS1v15(), SHA256())
        except ValueError, InvalidSignature:
            return False
        found = json.loads(claims)
        return bool(found["iss"] == EMAIL and found["exp"] > time.time())

    def _list_json(self, query: dict[str, str]) -> Response:
        """The listing of the JSON API, which alone shows soft-deleted objects."""
        names = self._soft_deleted if "softDeleted" in query else [f"{PREFIX}/{key}" for key in self.list_all("")]
        if names is None:
            return Response(HTTPStatus.BAD_REQUEST, b"{}")
        items = [{"name": name} for name in names if name.startswith(query["prefix"])]
        return Response(HTTPStatus.OK, json.dumps({"kind": "storage#objects", "items": items}).encode())

    def _forward(self, request: Request) -> Response:
        token = request.headers.get("authorization", "").removeprefix("Bearer ")
        if token != self._token and not self._is_signed(token):
            return Response(HTTPStatus.UNAUTHORIZED, REFUSAL)
        names = {"range": "range", "if-match": "if-match", "x-goog-copy-source": "x-amz-copy-source"}
        headers = {new: request.headers[old] for old, new in names.items() if old in request.headers}
        url = urlsplit(request.target)
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        if url.path == f"/storage/v1/b/{BUCKET}/o":
            return self._list_json(query)
        if request.method == "DELETE" and not query and self._soft_deleted is not None:
            self._soft_deleted.append(unquote(url.path).removeprefix(f"/{BUCKET}/"))
        response = self._send(request.method, quote(unquote(url.path)), query, request.body, **headers)
        # The body is no longer in chunks.
        return response._replace(headers=tuple(each for each in response.headers if each[0] != "Transfer-Encoding"))
