"""Does what Docker and Compose would do with the deployment files, in the namespaces of `sandbox`."""

import json
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Self

from sandbox import Mount, Network

DEPLOY = Path(__file__).resolve().parents[1]
REPOSITORY = DEPLOY.parents[1]
CONTAINERFILE = DEPLOY / "Containerfile"
TIMEOUT = 180


def wait_for[T](probe: Callable[[], T], what: str) -> T:
    deadline = time.monotonic() + TIMEOUT
    while not (result := probe()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.25)
    return result


def run(*argv: str | Path, stdin: str = "") -> str:
    result = subprocess.run(argv, input=stdin, capture_output=True, text=True, check=False)
    assert result.returncode == 0, f"{argv} failed: {result.stdout}{result.stderr}"
    return result.stdout


class Image(NamedTuple):
    """`root` has its files. Without one, they are `files` and this machine's libraries."""

    root: Path | None
    user: tuple[int, int]
    entrypoint: list[str]
    command: list[str]
    env: dict[str, str]
    health: list[str]
    files: Sequence[Mount] = ()


def sq_image(root: Path | None) -> Image:
    """Reads the settings of the Containerfile's last stage."""
    stage = CONTAINERFILE.read_text().rpartition("\nFROM ")[2].replace("\\\n", " ")
    settings = dict(re.findall(r"(?m)^([A-Z]+) (.*)$", stage))
    uid, gid = map(int, settings["USER"].split(":"))
    return Image(
        root,
        (uid, gid),
        json.loads(settings["ENTRYPOINT"]),
        json.loads(settings["CMD"]),
        dict(pair.split("=", 1) for pair in settings["ENV"].split()),
        json.loads(settings["HEALTHCHECK"].partition(" CMD ")[2]),
    )


class Service:
    """A started container. `ports` maps the host's ports to its own."""

    def __init__(
        self,
        network: Network,
        name: str,
        image: Image,
        command: Sequence[str] | None = None,
        env: Mapping[str, str] | None = None,
        mounts: Sequence[Mount] = (),
        ports: Mapping[int, int] | None = None,
    ) -> None:
        self.network, self.name, self.image, self.env = network, name, image, {**image.env, **(env or {})}
        self.box = network.container(name, mounts=[*image.files, *mounts], user=image.user, root=image.root)
        self.log = network.directory / f"{name}.log"
        network.set_names(name, {name: [self.box.address]})
        self.host_ports = {port: self.box.publish(host_port, port) for host_port, port in (ports or {}).items()}
        self.process = self.box.start([*image.entrypoint, *(command or image.command)], self.env, self.log)

    def exec(self, *argv: str, stdin: str = "") -> str:
        result = self.box.run(argv, self.env, stdin)
        assert result.returncode == 0, f"{argv} failed in {self.name}: {result.stderr}"
        return result.stdout

    def is_healthy(self) -> bool:
        assert self.process.poll() is None, f"{self.name} exited with status {self.process.returncode}"
        return not self.image.health or self.box.run(self.image.health, self.env).returncode == 0

    def wait_healthy(self) -> None:
        wait_for(self.is_healthy, f"{self.name} is healthy")

    def remove(self) -> None:
        self.box.close()
        self.network.set_names(self.name, {})


def stop(*services: Service) -> None:
    """Stops the services together, checks that each stops cleanly, and removes them."""
    for service in services:
        service.box.signal(service.process, signal.SIGTERM)
    for service in services:
        status = service.process.wait(TIMEOUT)
        assert status == 0, f"{service.name} stopped with status {status}"
        service.remove()


class MappedContainer:
    """The methods of Testcontainers' `DockerContainer` that the manual uses. A relay on a free port leads to it."""

    def __init__(self, network: Network, image: Image) -> None:
        self._network, self._image = network, image
        self._command, self._ports = image.command, dict[int, int]()
        self._mounts = [Mount(network.directory / f"mapped{path}", path) for path in ("/tmp", "/var/lib/sq")]
        for mount in self._mounts:
            mount.source.mkdir(parents=True)

    def with_command(self, command: str) -> Self:
        self._command = command.split()
        return self

    def with_exposed_ports(self, port: int) -> Self:
        self._ports = {0: port}
        return self

    def __enter__(self) -> Self:
        self.service = Service(self._network, "sq", self._image, self._command, None, self._mounts, self._ports)
        return self

    def __exit__(self, *_: object) -> None:
        stop(self.service)

    def get_container_host_ip(self) -> str:
        return "127.0.0.1"

    def get_exposed_port(self, port: int) -> int:
        return self.service.host_ports[port]

    def exec(self, command: list[str]) -> tuple[int, bytes]:
        result = self.service.box.run(command, self.service.env)
        return result.returncode, (result.stdout + result.stderr).encode()


def render(file: Path | str, stdin: str = "") -> dict[str, Any]:
    """Validates a compose file, and returns its canonical form."""
    argv = ["docker-compose", "--file", str(file), "config", "--format", "json"]
    result = subprocess.run(argv, input=stdin, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, ""), f"{file}: {result.stderr}"
    return json.loads(result.stdout)


class Project:
    """A compose file. Only the services that build the Containerfile, or use one of `others`, are started."""

    # Any other key would be ignored here, and so go untested.
    KEYS = "build command configs environment image mem_limit networks ports restart stop_grace_period volumes"

    def __init__(self, name: str, network: Network, image: Image, others: Mapping[str, Image] | None = None) -> None:
        self.model = render(DEPLOY / "compose" / name / "compose.yaml")
        self.network, self.running = network, dict[str, Service]()
        self.images: dict[str, Image] = {}
        for service, spec in self.model["services"].items():
            self._lint(spec)
            if "build" in spec:
                self.images[service] = image
            elif other := (others or {}).get(spec["image"].partition(":")[0]):
                self.images[service] = other

    def _lint(self, spec: dict[str, Any]) -> None:
        assert {key for key, value in spec.items() if value is not None} <= set(self.KEYS.split()), spec
        assert all(port.get("host_ip") == "127.0.0.1" for port in spec["ports"]), spec["ports"]
        assert all(Path(bind["source"]).is_file() for bind in spec["volumes"] if bind["type"] == "bind"), spec
        if build := spec.get("build"):
            assert (Path(build["context"]), REPOSITORY / build["dockerfile"]) == (REPOSITORY, CONTAINERFILE), build
        else:
            assert re.fullmatch(r"[a-z]+/[a-z]+:v?[\d.]+", spec["image"]), f"{spec['image']} is not pinned"

    def _mounts(self, spec: dict[str, Any]) -> Iterable[Mount]:
        for volume in spec["volumes"]:
            source = Path(volume["source"])
            if volume["type"] == "volume":
                source = self.volume(volume["source"])
                source.mkdir(parents=True, exist_ok=True)
            yield Mount(source, volume["target"], volume.get("read_only", False))
        for config in spec.get("configs", ()):
            file = self.network.directory / config["source"]
            if not file.exists():
                file.write_text(self.model["configs"][config["source"]]["content"])
            yield Mount(file, config["target"], read_only=True)

    def volume(self, name: str) -> Path:
        return self.network.directory / "volumes" / name

    def wipe(self, volume: str) -> None:
        shutil.rmtree(self.volume(volume))

    def start(self, *names: str) -> None:
        """Each new container gets a new address."""
        for name in names:
            if name not in self.running:
                spec = self.model["services"][name]
                ports = {int(port["published"]): port["target"] for port in spec["ports"]}
                environment = dict(spec.get("environment") or {})
                if "mem_limit" in spec:
                    # These containers have no cgroup of their own.
                    environment["SQ_LIMITS_MEMORY_BYTES"] = str(spec["mem_limit"])
                settings = spec.get("command"), environment, list(self._mounts(spec)), ports
                self.running[name] = Service(self.network, name, self.images[name], *settings)

    def up(self) -> None:
        """Like `up --wait`."""
        self.start(*self.images)
        for service in self.running.values():
            service.wait_healthy()

    def stop(self, *names: str) -> None:
        stop(*(self.running.pop(name) for name in names))

    def down(self) -> None:
        self.stop(*self.running)
