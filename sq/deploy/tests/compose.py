"""Tests the image's files, the compose files and the dashboard, without a container engine.

Needs docker-compose, prometheus and busybox. `bash .ci/run deploy_tools` and `monitoring_tools` install them.
"""

import argparse
import json
import os
import re
import runpy
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "crates/sq-broker/tests/clients"))

import dashboard
import sandbox
from engine import DEPLOY, REPOSITORY, Image, MappedContainer, Project, Service, run, sq_image, stop, wait_for
from manual import code_blocks
from sandbox import Mount, Network

from suite.jobs import argument_parser, run_jobs

PROMETHEUS = "http://127.0.0.1:9090"
PATIENCE = "--timeout-ms=2m"


def program(name: str) -> Path:
    path = shutil.which(name)
    assert path, f"{name} is not on PATH"
    return Path(path).resolve()


class Clients:
    """One client runs on the host, where the services' names do not resolve. The other runs in their network."""

    def __init__(self, network: Network, image: Image, on_host: str, inside: str) -> None:
        assert image.root
        self.binary, self.image = image.root / "usr/local/bin/sq", image
        self.box = network.container("client", user=image.user, root=image.root)
        self.host_address, self.inside_address = on_host, inside
        self.written: list[str] = []

    def on_host(self, *arguments: str, stdin: str = "") -> str:
        hide_names = ["unshare", "--mount", "sh", "-c", 'mount --bind /dev/null /etc/hosts && exec "$0" "$@"']
        return run(*hide_names, self.binary, *arguments, "-b", self.host_address, PATIENCE, stdin=stdin)

    def inside(self, *arguments: str, stdin: str = "") -> str:
        argv = [*self.image.entrypoint, *arguments, "-b", self.inside_address, PATIENCE]
        result = self.box.run(argv, self.image.env, stdin)
        assert result.returncode == 0, f"{arguments} failed: {result.stderr}"
        return result.stdout

    def check(self) -> None:
        """Each side writes, and then reads all that was ever written. The keys reach every partition."""
        for side in (self.on_host, self.inside):
            lines = [f"{number}:value" for number in range(len(self.written), len(self.written) + 30)]
            side("produce", "orders", "-K:", stdin="\n".join(lines))
            self.written += lines
            read = side("consume", "orders", "--print=key,value").replace("\t", ":").splitlines()
            assert sorted(read) == sorted(self.written), read


def test_docker_run(network: Network, image: Image) -> None:
    (data := network.directory / "data").mkdir()
    start = partial(Service, network, "sq", image, mounts=[Mount(data, "/var/lib/sq")], ports={9092: 9092})
    clients = Clients(network, image, "127.0.0.1:9092", "")
    for command, expected in ((None, "1\n"), (["serve", "--set", "default_partitions=2"], "1\n1\n")):
        broker = start(command=command, env={"SQ_ADVERTISE": "127.0.0.1:9092"})
        broker.wait_healthy()
        clients.on_host("produce", "orders", stdin="1")
        assert clients.on_host("consume", "orders") == expected
        assert broker.exec("sq", "consume", "orders", PATIENCE) == expected
        broker.env["http_proxy"] = "http://127.0.0.1:1"
        assert broker.is_healthy()
        stop(broker)


def test_unready(network: Network, image: Image) -> None:
    """A broker that waits for its cluster is unhealthy, and still stops cleanly."""
    (data := network.directory / "data").mkdir()
    command = ["serve", "--bootstrap-cluster", "--join", "127.0.0.1:1"]
    broker = Service(network, "sq", image, command, mounts=[Mount(data, "/var/lib/sq")])
    wait_for(lambda: "503" in broker.box.run(image.health, broker.env).stderr, "the broker answers")
    assert not broker.is_healthy()
    stop(broker)


def test_own_settings(network: Network, image: Image) -> None:
    """The image's default listener must yield to every source of settings."""
    (data := network.directory / "data").mkdir()
    (file := network.directory / "sq.toml").write_text('advertise = "sq:9092"\n')
    mounts = [Mount(data, "/var/lib/sq"), Mount(file, "/etc/sq/sq.toml", read_only=True)]
    cases = [
        (["serve", "--config", "/etc/sq/sq.toml"], {}, "sq:9092"),
        (["serve"], {"SQ_ADVERTISE": "sq:9092", "SQ_HTTP_LISTEN": ":8080"}, "sq:9092"),
        (["serve"], {}, "sq:9092"),
        (["serve", "--listen", ":9000"], {}, "sq:9000"),
        (["serve"], {"SQ_LISTENERS": "PLAINTEXT://:9001"}, "sq:9001"),
    ]
    clients = Clients(network, image, "", "")
    for command, env, clients.inside_address in cases:
        broker = Service(network, "sq", image, command, env, mounts)
        broker.wait_healthy()
        clients.inside("produce", "orders", stdin="1")
        stop(broker)

    broker = Service(network, "invalid", image, env={"SQ_LISTEN": "a:b"}, mounts=mounts)
    assert broker.process.wait() == 1
    assert "SQ_LISTEN" in broker.log.read_text()


def test_mounted_file(network: Network, image: Image) -> None:
    """The file beats the image's variables, but does not hide the data of an earlier start."""
    volumes = {name: network.directory / name for name in ("anonymous", "mounted", "tmp")}
    for volume in volumes.values():
        volume.mkdir()
    (file := network.directory / "sq.toml").write_text('data_dir = "/data"\nhttp.listen = "127.0.0.1:8080"\n')
    mounts = [
        Mount(volume, path) for volume, path in zip(volumes.values(), ("/var/lib/sq", "/data", "/tmp"), strict=True)
    ]
    start = partial(Service, network, "sq", image, mounts=[*mounts, Mount(file, "/etc/sq/sq.toml", read_only=True)])
    command = ["serve", "--config=/etc/sq/sq.toml"]
    for words, used in ((command, ["mounted"]), (["serve"], ["anonymous", "mounted"])):
        broker = start(command=words)
        broker.wait_healthy()
        assert "tells clients sq:9092" in broker.log.read_text()
        stop(broker)
        assert [name for name, volume in volumes.items() if (volume / "@stamp").exists()] == used
    broker = start(command=command)
    assert broker.process.wait() == 1
    assert "has a broker's data" in broker.log.read_text()


def test_mapped_port(network: Network, image: Image) -> None:
    """Runs the manual's Testcontainers recipe while another broker has the host's port 9092."""
    (data := network.directory / "data").mkdir()
    (temporary := network.directory / "tmp").mkdir()
    mounts = [Mount(data, "/var/lib/sq"), Mount(temporary, "/tmp")]
    other = Service(network, "other", image, mounts=mounts, ports={9092: 9092})
    other.wait_healthy()
    (recipe := network.directory / "recipe.py").write_text(code_blocks("deployment.md", "Testcontainers")[0])
    container, clients = MappedContainer(network, image), Clients(network, image, "", "sq:9092")
    library = SimpleNamespace(DockerContainer=lambda _: container)
    with patch.dict(sys.modules, {"testcontainers.core.container": library}):
        sq_broker = runpy.run_path(str(recipe))["sq_broker"]

    # A restart keeps the container's files, and maps another port.
    for _ in range(2):
        with sq_broker() as clients.host_address:
            clients.check()
            assert len(container.service.exec("sq", "consume", "orders").splitlines()) == len(clients.written)
            container.service.exec("sq-advertise", clients.host_address)
            for address, text in (("127.0.0.1:1", b"already advertises"), ("9092", b"expected one HOST:PORT")):
                status, output = container.exec(["sq-advertise", address])
                assert (status, text in output) == (1, True), output
    assert "orders" not in other.exec("sq", "topic", "list")
    assert "must be serve-mapped" in other.box.run(["sq-advertise", "127.0.0.1:1"], other.env).stderr

    # It stops cleanly while it waits.
    with container:
        wait_for(lambda: container.service.log.read_text().count("waiting for sq-advertise") == 3, "it waits")


def test_one_broker(network: Network, image: Image) -> None:
    project, clients = Project("broker", network, image), Clients(network, image, "127.0.0.1:9092", "sq:9092")
    for _ in range(2):
        project.up()
        clients.check()
        assert dashboard.get("http://127.0.0.1:9080/readyz") == "ready\n"
        project.down()


def check_monitoring(project: Project, clients: Clients) -> None:
    dashboard.check_layout()
    dashboard.check_provisioning(project.model["services"])
    # Some series appear only after their first use.
    clients.inside("consume", "orders", "--group=billing", "--count=30")
    clients.inside("group", "reset", "idle", "--topic=orders", "--to-earliest")
    oversized = [str(clients.binary), "produce", "orders", "-b", clients.host_address, PATIENCE]
    assert subprocess.run(oversized, input=b"x" * (2 << 20), capture_output=True, check=False).returncode == 1

    def tiles_show(expected: dict[str, float]) -> bool:
        return expected.items() <= dashboard.tiles(PROMETHEUS).items()

    healthy = dict.fromkeys(dashboard.tiles(PROMETHEUS).keys() - {"Fullest disk"}, 0.0) | {"Controller": 1}
    wait_for(partial(tiles_show, healthy), "the dashboard shows a healthy cluster")
    groups = json.loads(dashboard.get(f"{PROMETHEUS}/api/v1/rules"))["data"]["groups"]
    rules = re.findall(r"- alert: (\w+)", (REPOSITORY / "sq/monitoring/alerts.yml").read_text())
    assert [rule["name"] for group in groups for rule in group["rules"]] == rules

    # The series of the rejected batch vanishes if its broker is the one that stops.
    rejections = partial(dashboard.query, PROMETHEUS, 'sq_produce_errors_total{error="MessageTooLarge"}')
    [errors] = wait_for(rejections, "Prometheus has the rejected batch")
    project.stop("sq-2" if errors["metric"]["instance"] == "sq-3:9080" else "sq-3")
    wait_for(partial(tiles_show, {"Brokers down": 1, "Controller": 1}), "the dashboard shows the stopped broker")
    # A client library has a series only while it is connected.
    follow = [str(clients.binary), "consume", "orders", "--follow", "-b", clients.host_address, PATIENCE]
    with subprocess.Popen(follow, stdout=subprocess.DEVNULL) as consumer:
        try:
            dashboard.check_queries(PROMETHEUS, {f"sq-{number}:9080" for number in (1, 2, 3)})
        finally:
            consumer.kill()


def test_cluster(network: Network, image: Image) -> None:
    binary = Mount(program("prometheus"), "/bin/prometheus", read_only=True)
    prometheus = Image(None, (65534, 65534), [binary.target], [], {}, [], [binary])
    project = Project("cluster", network, image, {"prom/prometheus": prometheus})
    clients = Clients(network, image, "127.0.0.1:9092,127.0.0.1:9093,127.0.0.1:9094", "sq-1:9092,sq-2:9092,sq-3:9092")

    def cluster(*arguments: str) -> str:
        return project.running["sq-2"].exec("sq", "cluster", *arguments, PATIENCE)

    def brokers() -> dict[int, bool]:
        return {broker["id"]: broker["alive"] for broker in json.loads(cluster("status", "--json"))["brokers"]}

    project.up()
    wait_for(lambda: list(brokers().values()) == [True] * 3, "the cluster has three brokers")
    first = brokers()
    clients.on_host("topic", "create", "orders", "--partitions=3")
    clients.check()
    for port in (9080, 9081, 9082):
        assert "sq_broker_info" in dashboard.get(f"http://127.0.0.1:{port}/metrics")
    check_monitoring(project, clients)

    project.down()
    project.up()
    clients.check()
    assert brokers().keys() == first.keys()
    wait_for(partial(dashboard.query, PROMETHEUS, "up"), "Prometheus has restarted")

    # The first seed is the one that could found a second cluster.
    project.down()
    project.wipe("sq-1")
    project.start("sq-1")
    log = project.running["sq-1"].log
    log.write_text("")
    # The warnings are ten seconds apart, so three outlast every wait for absent seeds.
    wait_for(lambda: log.read_text().count("have not answered: sq-2:9093") >= 3, "sq-1 keeps waiting")
    project.up()
    clients.check()
    [old] = wait_for(lambda: [str(id) for id, alive in brokers().items() if not alive], "the old broker is down")
    cluster("drain", old)
    cluster("decommission", old)
    wait_for(lambda: list(brokers().values()) == [True] * 3, "three brokers remain")


def test_systemd_unit(network: Network, image: Image) -> None:
    unit = network.directory / "sq.service"
    unit.write_text((DEPLOY / unit.name).read_text().replace("=/usr/local/", f"={image.root}/usr/local/"))
    result = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=True)
    # A mistyped key is only a warning.
    assert unit.name not in result.stderr, result.stderr


def run_test(test: Callable[[Network, Image], None], options: argparse.Namespace, directory: Path) -> None:
    root = options.root or directory / "image"
    if not options.root:
        run("sh", DEPLOY / "image/assemble.sh", root, options.sq, program("busybox"), REPOSITORY / "LICENSE")
    with closing(Network(directory)) as network:
        test(network, sq_image(root.resolve()))


def main() -> int:
    parser = argument_parser(__doc__, jobs=1)
    parser.add_argument("--root", type=Path, help="the files of a built image, in place of one assembled around --sq")
    options = parser.parse_args()
    if options.jobs != 1:
        parser.error("the tests publish the same ports, so --jobs must be 1")
    sandbox.enter()
    target = REPOSITORY / "target"
    os.environ["PATH"] = f"{target}/containers/bin:{target}/monitoring/usr/bin:{os.environ['PATH']}"
    tests = [test_docker_run, test_unready, test_own_settings, test_mounted_file, test_mapped_port]
    tests += [test_one_broker, test_cluster]
    if shutil.which("systemd-analyze"):
        tests.append(test_systemd_unit)
    return run_jobs({test.__name__: partial(run_test, test, options) for test in tests}, options)


if __name__ == "__main__":
    sys.exit(main())
