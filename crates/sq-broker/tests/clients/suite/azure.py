"""Azurite on loopback with one container, and a stand-in for the two servers that issue Azure's tokens."""

import base64
import hmac
import json
import secrets
import shutil
import time
from email.utils import formatdate
from http import HTTPStatus
from pathlib import Path
from urllib.parse import parse_qsl, quote, urlencode, urlsplit
from xml.etree import ElementTree

from .bucket import BUCKET, PREFIX, BucketServer, Credentials, Request, Response
from .checks import TIMEOUT, CheckFailed

ACCOUNT, TENANT, CLIENT = "tester", "tenant", "client"
VERSION = "2023-11-03"
MANAGED_IDENTITY_PATH = "/metadata/identity/oauth2/token"


def new_key() -> str:
    return base64.b64encode(secrets.token_bytes(64)).decode()


def new_token() -> str:
    """Azurite checks the claims of a token, and not its signature."""
    now = int(time.time())
    claims = {"iss": f"https://sts.windows.net/{TENANT}/", "aud": "https://storage.azure.com"}
    parts = ({"alg": "RS256", "typ": "JWT"}, claims | {"iat": now - 60, "nbf": now - 60, "exp": now + 3600})
    encoded = (base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=") for part in parts)
    return ".".join([*encoded, secrets.token_hex(20)])


class AzureServer(BucketServer):
    """The `access_key` of a credential is the name of its variable, or empty for a managed identity."""

    url = f"az://{BUCKET}/{PREFIX}"
    page_keys = 5000

    def __init__(self, azurite: Path, directory: Path) -> None:
        super().__init__(directory)
        self._azurite = azurite.resolve()
        # Azurite accepts tokens only over HTTPS.
        self.use_private_ca()
        self.endpoint += f"/{ACCOUNT}"
        self.root = Credentials("AZURE_STORAGE_ACCOUNT_KEY", new_key())
        self._token, self._application_secret = new_token(), secrets.token_hex(20)
        self._issuer = f"https://{self._serve(self._issue)}"

    def start(self) -> None:
        flags = ["--disableTelemetry", "--silent", "--oauth=basic", "--blobHost=127.0.0.1", f"--blobPort={self._port}"]
        folder = self._directory / "certificates"
        flags += [f"--location={self._directory}", f"--cert={folder}/public.crt", f"--key={folder}/private.key"]

        def is_ready() -> bool:
            return self._send("PUT", "", {"restype": "container"}).status in (HTTPStatus.CREATED, HTTPStatus.CONFLICT)

        command = [shutil.which("node") or "node", str(self._azurite), *flags]
        self._launch(command, {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{self.root.secret}"}, is_ready)

    def kill(self) -> None:
        """After SIGKILL, Azurite would have lost the writes of its last seconds."""
        if self._process:
            self.resume()
            self._process.terminate()
            try:
                self._process.wait(TIMEOUT)
            finally:
                super().kill()

    def temporary_credentials(self) -> Credentials:
        """A workload identity, as in AKS."""
        return Credentials("AZURE_FEDERATED_TOKEN_FILE", self._application_secret, self._token)

    def other_credentials(self) -> list[Credentials]:
        client_secret = Credentials("AZURE_CLIENT_SECRET", self._application_secret, self._token)
        return [client_secret, Credentials("", "", self._token), self.signature("racwdl")]

    def signature(self, permissions: str) -> Credentials:
        """A shared access signature for the container."""
        expiry = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 3600))
        fields = [permissions, "", expiry, f"/blob/{ACCOUNT}/{BUCKET}", "", "", "", VERSION, "c", *[""] * 7]
        query = {"sp": permissions, "se": expiry, "sv": VERSION, "sr": "c", "sig": self._sign(fields)}
        return Credentials("AZURE_STORAGE_SAS_TOKEN", urlencode(query))

    def variables(self, credentials: Credentials) -> list[str]:
        variables = [f"AZURE_STORAGE_ACCOUNT_NAME={ACCOUNT}", f"AZURE_CA_BUNDLE={self.ca}"]
        variables += [f"AZURE_AUTHORITY_HOST={self._issuer}/", f"AZURE_CLIENT_ID={CLIENT}", f"AZURE_TENANT_ID={TENANT}"]
        variables += [f"IDENTITY_ENDPOINT={self._issuer}{MANAGED_IDENTITY_PATH}"]
        name, value, _ = credentials
        return variables + self._credential_variable(name, value)

    def put(self, key: str) -> None:
        self._call("PUT", f"/{PREFIX}/{key}", {})

    def list_page(self, folder: str, after: str = "") -> dict[str, str]:
        query = {"restype": "container", "comp": "list", "prefix": f"{PREFIX}/{folder}"}
        # Azurite's marker is the last name of the page before.
        query |= {"marker": f"{PREFIX}/{after}"} if after else {}
        blobs = self._call("GET", "", query).iterfind("Blobs/Blob")
        return {each.findtext("Name", "").removeprefix(f"{PREFIX}/"): each.findtext("*/Etag", "") for each in blobs}

    def has_parts(self, key: str) -> bool:
        return len(self._call("GET", f"/{PREFIX}/{key}", {"comp": "blocklist"}).findall("CommittedBlocks/Block")) > 1

    def _issue(self, request: Request) -> Response:
        url = urlsplit(request.target)
        form = dict(parse_qsl(url.query) + parse_qsl(request.body.decode()))
        if url.path == MANAGED_IDENTITY_PATH:
            is_known = request.headers["metadata"] == "true"
        else:
            proof = form.get("client_assertion") or form.get("client_secret")
            is_known = url.path == f"/{TENANT}/oauth2/v2.0/token" and proof == self._application_secret
        if not is_known or form.get("client_id") != CLIENT:
            return Response(HTTPStatus.UNAUTHORIZED, b'{"error":"invalid_client","error_description":"Unknown."}')
        token = {"access_token": self._token, "expires_in": 3600, "expires_on": str(int(time.time()) + 3600)}
        return Response(HTTPStatus.OK, json.dumps(token).encode())

    def _sign(self, lines: list[str]) -> str:
        digest = hmac.digest(base64.b64decode(self.root.secret), "\n".join(lines).encode(), "sha256")
        return base64.b64encode(digest).decode()

    def _call(self, method: str, path: str, query: dict[str, str]) -> ElementTree.Element:
        status, answer, _ = self._send(method, path, query)
        if status not in (HTTPStatus.OK, HTTPStatus.CREATED):
            raise CheckFailed(f"{method} {path}: status {status}: {answer[:500]!r}")
        return ElementTree.fromstring(answer or "<empty/>")

    def _send(self, method: str, path: str, query: dict[str, str]) -> Response:
        """Signs with the account's key. No request has a body, so the eleven standard headers are empty."""
        path = f"/{ACCOUNT}/{BUCKET}{path}"
        headers = {"x-ms-blob-type": "BlockBlob", "x-ms-date": formatdate(usegmt=True), "x-ms-version": VERSION}
        lines = [method, *[""] * 11, *map(":".join, headers.items()), f"/{ACCOUNT}{path}"]
        signature = self._sign([*lines, *map(":".join, sorted(query.items()))])
        headers["authorization"] = f"SharedKey {ACCOUNT}:{signature}"
        return self._exchange(method, f"{path}?{urlencode(query, quote_via=quote)}", headers, b"")
