"""A schema registry on loopback, with the part of Confluent's API that serializers use."""

import json
import ssl
import threading
import uuid
from collections.abc import Sequence
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self
from urllib.parse import parse_qs, unquote, urlsplit

Entry = dict[str, Any]


def split(subject: str) -> tuple[str, str]:
    """`:.eu:orders` is the subject `orders` in the context `.eu`."""
    context, _, name = subject[1:].partition(":")
    return (context, name) if subject.startswith(":.") else (".", subject)


class MockRegistry(ThreadingHTTPServer):
    """Demands `authorization` as the header of that name. While `down` is set, it responds with 503.

    While `answers` is cleared, it keeps requests waiting.
    """

    def __init__(self, tls: ssl.SSLContext | None = None, authorization: str | None = None) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        self.authorization, self.down = authorization, False
        self.answers = threading.Event()
        self.answers.set()
        self.requests: list[str] = []
        self._entries: list[Entry] = []

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.answers.set()
        self.shutdown()
        self.server_close()

    def register(self, subject: str, text: str, kind: str = "AVRO", references: Sequence[Entry] = ()) -> int:
        """Returns the schema's id, which each context counts from 1. A reference has a name, a subject and a version."""
        if known := self._find(subject=subject, schema=text):
            return known["id"]
        (context, name), guid = split(subject), str(uuid.UUID(int=len(self._entries) + 1))
        number = 1 + sum(each["context"] == context for each in self._entries)
        version = self._find(subject=subject).get("version", 0) + 1
        entry = {"id": number, "guid": guid, "subject": subject, "version": version, "context": context, "name": name}
        self._entries.append(entry | {"schema": text, "schemaType": kind, "references": list(references)})
        return number

    def _find(self, **wanted: object) -> Entry:
        """The latest match, or an empty entry."""
        found = (each for each in reversed(self._entries) if all(str(each[key]) == str(wanted[key]) for key in wanted))
        return next(found, {})

    def route(self, path: str, hint: str, body: Entry) -> Entry:
        match [unquote(part) for part in path.strip("/").split("/")]:
            case ["schemas", "ids", number]:
                return self._find(id=number, name=hint) or self._find(id=number, context=".")
            case ["schemas", "guids", guid]:
                return self._find(guid=guid)
            case ["subjects", subject, "versions", version]:
                return self._find(subject=subject, **({} if version == "latest" else {"version": version}))
            case ["subjects", subject, "versions"] if body:
                kind, references = body.get("schemaType", "AVRO"), body.get("references") or ()
                return self._find(subject=subject, id=self.register(subject, body["schema"], kind, references))
            case ["subjects", subject] if body:
                return self._find(subject=subject, schema=body["schema"])
        return {}


class Handler(BaseHTTPRequestHandler):
    server: MockRegistry

    def do_GET(self) -> None:
        path = urlsplit(self.path).path
        body = json.loads(self.rfile.read(int(self.headers.get("content-length", 0))) or "{}")
        self.server.requests.append(path)
        self.server.answers.wait()
        if self.server.down:
            self._respond(503)
        elif self.server.authorization not in (None, self.headers.get("authorization")):
            self._respond(401)
        else:
            (hint,) = parse_qs(urlsplit(self.path).query).get("subject", [""])
            entry = self.server.route(path, hint, body)
            self._respond(200 if entry else 404, entry)

    def do_POST(self) -> None:
        self.do_GET()

    def _respond(self, status: int, entry: Entry | None = None) -> None:
        data = json.dumps(entry or {"error_code": status, "message": "refused"}).encode()
        self.send_response(status)
        self.send_header("content-length", str(len(data)))
        # The client may have given up waiting.
        with suppress(ConnectionError):
            self.end_headers()
            self.wfile.write(data)

    def log_message(self, *_: object) -> None:
        pass
