#!/usr/bin/env python3
"""Compares what the commands print to a terminal and to a pipe. See README.md."""

import json
import os
import pty
import subprocess
import sys
import tty
from base64 import b64encode
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from suite.checks import TIMEOUT, CheckFailed, expect_in
from suite.cluster import Cluster
from suite.jobs import argument_parser, run_jobs
from suite.schema_registry import MockRegistry

SCHEMA = json.dumps({"type": "record", "name": "R", "fields": [{"name": "s", "type": "string"}]})


@dataclass
class Shell:
    home: Path
    address: str

    def _run(self, line: str, out: int, data: bytes = b"") -> bytes:
        """Standard error goes to `out` too."""
        variables = {
            "HOME": str(self.home),
            "PATH": f"{self.home}:{os.environ['PATH']}",
            "SQ_BOOTSTRAP": self.address,
        }
        result = subprocess.run(
            ["bash", "-o", "pipefail", "-c", line],
            input=data,
            stdout=out,
            stderr=subprocess.STDOUT,
            env=variables,
            cwd=self.home,
            timeout=2 * TIMEOUT,
            check=False,
        )
        if result.returncode:
            raise CheckFailed(f"`{line}` exited with {result.returncode}: {result.stdout!r}")
        return result.stdout

    def piped(self, line: str, data: bytes = b"") -> bytes:
        return self._run(line, subprocess.PIPE, data)

    def shown(self, line: str) -> bytes:
        """The output must fit the terminal's buffer."""
        ours, theirs = pty.openpty()
        tty.setraw(theirs)
        with open(ours, "rb", buffering=0) as terminal:
            with open(theirs, "rb"):
                self._run(line, theirs)
            shown = b""
            # Linux ends the output of a closed terminal with an error.
            with suppress(OSError):
                while chunk := terminal.read(4096):
                    shown += chunk
        return shown


def escapes(shell: Shell) -> None:
    raw, word = b"\x1b[2J\xc2\x9b", r"$'\x1b[2J\xc2\x9b'"
    shell.piped(f"sq produce t --raw -k {word} -H {word}={word}", raw + b"\x9b")
    consume = "sq consume t --print key,headers,value"
    expect_in(shell.piped(f"{consume} -g {word}"), raw, 4)
    expect_in(shell.shown(f"{consume} --raw"), raw, 4)
    expect_in(shell.shown(consume), rb"\x1b[2J\u009b", 4)
    expect_in(shell.shown(r"sq consume t -F '\x1b[1m%v'"), b"\x1b[1m" + rb"\x1b[2J\u009b\x9b", 1)
    shell.piped(f"sq quota set --client-id {word} producer_byte_rate=1000000")
    for line in ("consume t", "group list", f"group describe {word}", "topic describe t", "quota list"):
        for flag in ("", "--json"):
            shown = shell.shown(f"sq {line} {flag}")
            if b"[2J" not in shown or b"\x1b" in shown or b"\x9b" in shown:
                raise CheckFailed(f"`sq {line} {flag}` shows {shown!r}")
    expect_in(shell.piped("sq group list --json"), b"\xc2\x9b", 1)


def decoding(shell: Shell) -> None:
    document, stored = b'{"s":"a"}\n', b"\x02a\n"
    with MockRegistry(authorization=f"Basic {b64encode(b'ada:secret').decode()}") as registry:
        registry.register("t-value", SCHEMA, "AVRO")
        (shell.home / "password").write_text("secret")
        (shell.home / "file").write_text(f"schema.registry.url={registry.url}\nbasic.auth.user.info=ada:secret")
        login = "--schema-registry-username ada --schema-registry-password-file password"
        flags = f"--schema-registry {registry.url} {login}"
        shell.piped(f"sq profile create p -b {shell.address} {flags}")
        shell.piped("sq produce t --encode --profile p", document * 2)
        expect_in(shell.shown("sq consume t"), b"look encoded", 1)
        expect_in(shell.piped("sq consume t"), b"sq:", 0)
        expect_in(shell.piped(f"sq consume t {flags}"), document, 2)
        for line in (
            "sq consume t --profile p",
            "sq consume t --command-config <(cat file)",
            f"sq consume t -X schema.registry.url={registry.url} -X basic.auth.user.info=ada:secret",
            f"SQ_CLIENT_SCHEMA_REGISTRY={registry.url} sq consume t {login}",
        ):
            expect_in(shell.shown(line), document, 2)
            expect_in(shell.piped(line), stored, 2)
            expect_in(shell.piped(f"{line} --decode"), document, 2)
        shell.piped("sq consume t --json --profile p | sq produce copy --json --profile p")
        expect_in(shell.piped("sq consume copy --json"), shell.piped("sq consume t --json"), 1)
        # Another URL gets none of the profile's login.
        expect_in(shell.piped(f"sq consume t --profile p --schema-registry {registry.url}/"), stored, 2)
        registry.down = True
        shown = shell.shown("sq consume t --profile p")
        expect_in(shown, rb"\x02a", 2)
        expect_in(shown, b"can't decode the value", 1)


def with_broker(case: Callable[[Shell], None], sq: Path, directory: Path) -> None:
    with closing(Cluster(sq, directory, standalone=True)) as broker:
        broker.form(1)
        (directory / "sq").symlink_to(broker.sq)
        case(Shell(directory, broker.address(1)))


def main() -> int:
    options = argument_parser(__doc__, jobs=2).parse_args()
    return run_jobs({case.__name__: partial(with_broker, case, options.sq) for case in (escapes, decoding)}, options)


if __name__ == "__main__":
    sys.exit(main())
