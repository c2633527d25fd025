"""An OAuth issuer on loopback. It signs with the `openssl` command."""

import base64
import contextlib
import functools
import json
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

ISSUER, AUDIENCE = "https://issuer.invalid", "sq"
PSS = ("-sigopt", "rsa_padding_mode:pss", "-sigopt", "rsa_pss_saltlen:digest")
# The bytes of a coordinate.
CURVES = {"P-256": 32, "P-384": 48}


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def openssl(*words: str, data: bytes = b"") -> bytes:
    return subprocess.run(["openssl", *words], input=data, capture_output=True, check=True).stdout


class Key:
    """`kind` is "RSA" or a curve, and also the key's id."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self._file = tempfile.NamedTemporaryFile()  # noqa: SIM115 (it lives as long as the key)
        options = ("RSA",) if kind == "RSA" else ("EC", "-pkeyopt", f"ec_paramgen_curve:{kind}")
        openssl("genpkey", "-out", self._file.name, "-algorithm", *options)
        self.public = openssl("pkey", "-in", self._file.name, "-pubout", "-outform", "DER")

    def jwk(self) -> dict[str, str]:
        if self.kind == "RSA":
            modulus = openssl("rsa", "-in", self._file.name, "-noout", "-modulus").decode().split("=")[1]
            return {"kid": self.kind, "kty": "RSA", "n": encode(bytes.fromhex(modulus)), "e": "AQAB"}
        size = CURVES[self.kind]
        x, y = self.public[-2 * size : -size], self.public[-size:]
        return {"kid": self.kind, "kty": "EC", "crv": self.kind, "x": encode(x), "y": encode(y)}

    def sign(self, algorithm: str, message: bytes) -> bytes:
        digest = f"-sha{algorithm[2:]}"
        if algorithm == "none":
            return b""
        if algorithm.startswith("HS"):
            # What a verifier that trusts the header would accept.
            return openssl("dgst", digest, "-binary", "-mac=HMAC", f"-macopt=hexkey:{self.public.hex()}", data=message)
        signature = openssl("dgst", digest, "-sign", self._file.name, *PSS * (algorithm[0] == "P"), data=message)
        if self.kind == "RSA":
            return signature
        # From a DER sequence of two integers.
        r, s = signature[4 : 4 + signature[3]], signature[6 + signature[3] :]
        return b"".join(int.from_bytes(part).to_bytes(CURVES[self.kind]) for part in (r, s))


@functools.cache
def key(kind: str) -> Key:
    return Key(kind)


def key_set() -> str:
    return json.dumps({"keys": [key(kind).jwk() for kind in ("RSA", *CURVES)]})


def token(algorithm: str = "RS256", signer: Key | None = None, seconds: int = 3600, **changes: object) -> str:
    """A claim of None is left out."""
    signer = signer or key({"ES256": "P-256", "ES384": "P-384"}.get(algorithm, "RSA"))
    now = int(time.time())
    claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": "checkout", "iat": now + min(seconds, 0), "exp": now + seconds}
    parts = {"alg": algorithm, "kid": signer.kind}, {k: v for k, v in (claims | changes).items() if v is not None}
    message = ".".join(encode(json.dumps(part).encode()) for part in parts)
    return f"{message}.{encode(signer.sign(algorithm, message.encode()))}"


# Tokens that a broker must refuse, each with a part of sq's reason.
WRONG: dict[str, tuple[Callable[[], str], str]] = {
    "issuer": (lambda: token(iss="https://other.invalid"), "issuer is not"),
    "no-issuer": (lambda: token(iss=None), "lacks a valid"),
    "audience": (lambda: token(aud="other"), "audience is not"),
    "no-audience": (lambda: token(aud=None), "lacks a valid"),
    "expired": (lambda: token(seconds=-600), "has expired"),
    "no-expiry": (lambda: token(exp=None), "lacks a valid"),
    "early": (lambda: token(nbf=int(time.time()) + 1800), "not valid yet"),
    "no-subject": (lambda: token(sub=None), "no user name"),
    "unsigned": (lambda: token("none"), "not a JWT"),
    "shared-secret": (lambda: token("HS256"), "algorithm is not"),
    "other-key": (lambda: token(signer=Key("RSA")), "signature is wrong"),
    "altered": (
        lambda: f"{token(sub='billing').rpartition('.')[0]}.{token().rpartition('.')[2]}",
        "signature is wrong",
    ),
}


@contextlib.contextmanager
def serve(issue: Callable[[str], str]) -> Iterator[str]:
    """Yields the URL below which `/keys` and `/token` answer. `issue` gets the client's id."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.respond(key_set())

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            client_id = base64.b64decode(self.headers["Authorization"].split()[1]).decode().partition(":")[0]
            self.respond(json.dumps({"access_token": issue(client_id), "token_type": "Bearer"}))

        def respond(self, body: str) -> None:
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            # A client that is done does not wait for its next token.
            with contextlib.suppress(ConnectionError):
                self.wfile.write(body.encode())

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
