#!/usr/bin/env python3
"""Lints and renders the Helm chart, and runs what it renders as real processes under checked load."""

import base64
import http.client
import json
import secrets
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import tomllib
from argparse import Namespace as Options
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "crates/sq-broker/tests/clients"))

import kubernetes_validate
import sandbox
import yaml
from engine import run
from kubelet import BUSYBOX, COPY_SECONDS, NODE_IP, ZONES, HookFailed, Manifest, Namespace, of_kind
from manual import code_blocks

from suite import releases, s3
from suite.checks import TIMEOUT, CheckFailed, wait_until
from suite.clients import ROOT
from suite.jobs import argument_parser, run_jobs
from suite.traffic import TOPIC, Load

CHART = ROOT / "sq/deploy/helm/sq"
# The oldest that the chart allows, and the newest that has a schema.
KUBERNETES_VERSIONS = ("1.27", "1.37")
OPEN = {"auth": {"enabled": False}}
SECURED = {
    "auth": {"users": [{"name": "app", "acls": [["--producer", "--consumer", "--topic", TOPIC, "--group", TOPIC]]}]},
    "tls": {"secretName": "tls"},
    "metrics": {"enabled": True, "podMonitor": True},
}
# The values that the released chart has.
RELEASED_VALUES = SECURED | {
    "image": {"tag": "1", "pullSecrets": ["registry"]},
    "bucket": {"url": s3.URL, "region": s3.REGION, "secretName": "s3", "caSecretName": "s3"},
    "config": {"topic": {"retention.bytes": 10**10}, "cluster.voters": 5, "security.super_users": ["User:$(A)"]},
    "storage": {"className": "fast"},
    "spread": {"nodes": "required", "zones": "required"},
    "networkPolicy": {"clients": [{"namespaceSelector": {"matchLabels": {"team": "a"}}}]},
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"operator": "Exists"}],
    "serviceAccountAnnotations": {"a": "b"},
    "podAnnotations": {"a": "b"},
    "podLabels": {"a": "b"},
    "priorityClassName": "high",
    "env": [{"name": "SQ_LOG_FORMAT", "value": "json"}],
}
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
NODE_AFFINITY = {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [{"key": "a", "operator": "Exists"}]}]}}
DIGEST = f"sha256:{'0' * 64}"
MIRROR_FILE = yaml.safe_load(code_blocks("kubernetes.md", "Mount other files")[0])
TOPICS = yaml.safe_load(code_blocks("kubernetes.md", "Topics")[0])
EVERYTHING = {
    **RELEASED_VALUES,
    **MIRROR_FILE,
    **TOPICS,
    "nameOverride": "kafka",
    "image": {"tag": "1", "digest": DIGEST, "pullSecrets": ["registry"]},
    "tls": {"secretName": "tls", "caConfigMapName": "trust", "caKey": "root.pem"},
    "journal": {"size": "5Gi", "className": "fast"},
    "affinity": {"nodeAffinity": NODE_AFFINITY, "podAntiAffinity": {REQUIRED: [{"topologyKey": "rack"}]}},
    "hooks": {"podAnnotations": {"inject": "false"}, "podLabels": {"mesh": "off"}},
    "external": {
        "type": "LoadBalancer",
        "domain": "kafka.test",
        "annotations": {"pool": "all"},
        "brokers": [{"host": "192.0.2.1", "loadBalancerIP": "192.0.2.1", "annotations": {"pool": "own"}}],
        "sourceRanges": ["192.0.2.0/24"],
        "loadBalancerClass": "kafka.test/internal",
        "trafficPolicy": "Local",
    },
}
BAD_VALUES: list[tuple[Manifest, str]] = [
    ({"external": {"type": "LoadBalancer", "brokers": [{"host": "a"}]}}, "a host for every broker"),
    ({"external": {"type": "LoadBalancer", "brokers": [{"host": "a"}] * 3}}, "must differ"),
    ({"external": {"type": "LoadBalancer", "host": "a"}}, "needs the type NodePort"),
    ({"external": {"type": "NodePort", "host": "a:9092"}}, "external/host"),
    ({"external": {"type": "NodePort", "sourceRanges": ["192.0.2.0/24"]}}, "need the type LoadBalancer"),
    ({"external": {"type": "NodePort"}, "tls": {"secretName": "tls"}}, "the certificate must name"),
    ({"external": {"type": "NodePort", "host": "a"}}, "needs logins and TLS"),
    (OPEN | {"external": {"type": "LoadBalancer", "domain": "a"}, "tls": {"secretName": "t"}}, "needs logins and TLS"),
    ({"journal": {"size": "5Gi"}, "config": {"journal": {"dir": "/x"}}}, "is set by the chart"),
    ({"extraVolumes": [{"name": "data"}]}, "already in use"),
    ({"extraVolumeMounts": [{"name": "a", "mountPath": "/a"}]}, "not in extraVolumes"),
    ({"tls": {"caSecretName": "ca"}}, "need tls.secretName"),
    ({"image": {"digest": "latest"}}, "image/digest"),
    ({"fullnameOverride": "a" * 51}, "at most 50"),
    ({"replicas": 0}, "replicas"),
    ({"replicaCount": 5}, "replicaCount"),
    ({"config": {"security": {"bootstrap_password": "x"}}}, "is set by the chart"),
    ({"config": {"Data-Dir": "/x"}}, "is set by the chart"),
    ({"auth": {"users": [{"name": "a", "password": "x"}]}}, "password"),
    ({"auth": {"enabled": False, "users": [{"name": "a"}]}}, "needs auth.enabled"),
    ({"topics": [{"name": "a"}, {"name": "a"}]}, "lists a twice"),
    ({"topics": [{"name": "a,b"}]}, "topics/0/name"),
    ({"topics": [{"name": "a", "config": {"retention.ms": "1\n--yes"}}]}, "retention.ms"),
    ({"bucket": {"url": "s3://key:secret@bucket"}}, "bucket/url"),
    ({"bucket": {"secretName": "s3"}}, "need bucket.url"),
]


def check(actual: object, expected: object, what: str) -> None:
    if actual != expected:
        raise CheckFailed(f"{what}: expected {expected}, got {actual}")


def check_fails(action: Callable[[], object], error: type[Exception], text: str) -> None:
    try:
        action()
    except error as raised:
        if text not in str(raised):
            raise
    else:
        raise CheckFailed(f"expected a failure with {text!r}")


def released_chart(directory: Path) -> Path:
    archive = directory / "released.tgz"
    tree = f"{releases.LATEST}:{CHART.parent.relative_to(ROOT)}"
    subprocess.run(["git", "archive", f"--output={archive}", tree], cwd=ROOT, check=True)
    return archive


def helm(options: Options, values: Manifest, *words: str, chart: Path = CHART) -> str:
    command = [options.helm, *words, str(chart), "--values=-"]
    variables = {"HOME": "/nonexistent"}
    done = subprocess.run(command, input=json.dumps(values), env=variables, capture_output=True, text=True, check=False)
    if done.returncode:
        raise CheckFailed(f"helm {words[0]} failed: {done.stdout}{done.stderr}")
    return done.stdout


def template(options: Options, values: Manifest, *flags: str, chart: Path = CHART) -> list[Manifest]:
    return list(filter(None, yaml.safe_load_all(helm(options, values, "template", "sq", *flags, chart=chart))))


def pod_template(manifests: list[Manifest]) -> Any:
    return of_kind(manifests, "StatefulSet")[0]["spec"]["template"]


def render(options: Options, _: Path) -> None:
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    check(yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"], version, "the chart's appVersion")
    for values in ({}, OPEN | {"replicas": 1, "spread": {"nodes": "none", "zones": "none"}}, EVERYTHING):
        helm(options, values, "lint", "--strict")
        manifests = template(options, values)
        check(template(options, values), manifests, "a second rendering")
        check(pod_template(template(options, values | {"replicas": 7})), pod_template(manifests), "a scaled pod")
        for manifest in manifests:
            # It is a custom resource, so Kubernetes has no schema for it.
            for kubernetes in KUBERNETES_VERSIONS if manifest["kind"] != "PodMonitor" else ():
                kubernetes_validate.validate(manifest, kubernetes, strict=True)
        selector = of_kind(manifests, "PodDisruptionBudget")[0]["spec"]["selector"]["matchLabels"]
        for owner in of_kind(manifests, "StatefulSet") + of_kind(manifests, "Job"):
            pod = owner["spec"]["template"]
            check(selector.items() <= pod["metadata"]["labels"].items(), owner["kind"] != "Job", "is in the budget")
            check(pod["spec"]["enableServiceLinks"], False, "enableServiceLinks")
    flags = ["--set=cluster.voters=5", '--set=security.super_users=["User:$$(A)"]']
    flags += ["--set=topic.retention.bytes=10000000000"]
    check(pod_template(manifests)["spec"]["containers"][0]["command"][-3:], flags, "the flags of `config`")
    check(list(pod_template(template(options, {}))["spec"]["affinity"]["podAntiAffinity"]), [REQUIRED], "the spread")
    idle = template(options, {"maintenance": True})
    kubernetes_validate.validate(of_kind(idle, "StatefulSet")[0], KUBERNETES_VERSIONS[-1], strict=True)
    (container,) = pod_template(idle)["spec"]["containers"]
    check((container["command"][0], "livenessProbe" in container, of_kind(idle, "Job")), ("sleep", False, []), "idling")
    jobs = of_kind(template(options, {"hooks": {"drain": False, "skipCheck": True}}), "Job")
    check([job["metadata"]["name"] for job in jobs], ["sq-finish"], "the Jobs without a drain and a check")
    for values, text in BAD_VALUES:
        check_fails(partial(template, options, values), CheckFailed, text)
    for values, is_warned in (({}, True), (SECURED, False)):
        notes = helm(options, values, "install", "sq", "--dry-run=client").partition("NOTES:")[2]
        check("unencrypted" in notes, is_warned, "the notes warn of plaintext")


def overrides(options: Options, _: Path) -> None:
    manifests = template(options, EVERYTHING)
    check({manifest["metadata"]["name"][:8] for manifest in manifests}, {"sq-kafka"}, "the names")
    renamed = template(options, EVERYTHING | {"fullnameOverride": "log"})
    check(json.dumps(renamed), json.dumps(manifests).replace("sq-kafka", "log"), "the manifests with another name")
    broker, hooks = pod_template(manifests), [job["spec"]["template"] for job in of_kind(manifests, "Job")]
    ca = {"configMap": {"name": "trust", "items": [{"key": "root.pem", "path": "ca.crt"}]}}
    for spec in (pod["spec"] for pod in (broker, *hooks)):
        check(spec["containers"][0]["image"], f"sq@{DIGEST}", "the image")
        check(spec["affinity"]["nodeAffinity"], NODE_AFFINITY, "the node affinity")
        check([v["projected"]["sources"][0] for v in spec["volumes"] if v["name"] == "tls"], [ca], "the CA")
    marks = [(hook["metadata"]["annotations"], hook["metadata"]["labels"]["mesh"]) for hook in hooks]
    check(marks, [({"inject": "false"}, "off")] * 5, "the hooks' annotations and labels")
    terms = broker["spec"]["affinity"]["podAntiAffinity"][REQUIRED]
    check([term["topologyKey"] for term in terms], ["rack", "kubernetes.io/hostname"], "the anti-affinity")
    balancers = [service for service in of_kind(manifests, "Service") if "type" in service["spec"]]
    check([each["metadata"]["annotations"]["pool"] for each in balancers], ["all", "own", "all", "all"], "annotations")
    check(of_kind(manifests, "NetworkPolicy")[0]["spec"]["ingress"][-1], {"ports": [{"port": 9094}]}, "the last rule")
    for url, names in {
        "s3://b": ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_CA_BUNDLE"],
        "az://b": ["AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_ACCOUNT_KEY", "AZURE_CA_BUNDLE"],
        "gs://b": ["GOOGLE_SERVICE_ACCOUNT_KEY", "GOOGLE_CA_BUNDLE"],
    }.items():
        pod = pod_template(template(options, {"bucket": {"url": url, "secretName": "keys", "caSecretName": "ca"}}))
        variables = [each["name"] for each in pod["spec"]["containers"][0]["env"]]
        check(variables[-len(names) :], names, f"the variables for {url}")


class Release(ExitStack):
    """The chart in a namespace of its own, with the commands that an operator would run."""

    def __init__(self, options: Options, directory: Path, values: Manifest) -> None:
        super().__init__()
        name = f"test-{secrets.token_hex(4)}"
        self.kube = self.enter_context(closing(Namespace(name, options.network, options.sq, directory)))
        keys = ("cluster-secret", "admin-password", "app-password", "prometheus-password")
        self.kube.secrets["sq"] = {key: secrets.token_hex(16) for key in keys}
        self.host = f"sq.{name}.svc.cluster.local"
        self.bootstrap, self.chart = f"{self.host}:9092", CHART
        # Fewer segments to copy.
        few = [{"name": "SQ_GROUP_LOG_PARTITIONS", "value": "1"}]
        self.options, self.values = options, {"hooks": {"timeoutSeconds": COPY_SECONDS}, "env": few} | values

    def helm(self, action: str, before_change: Callable[[], None] | None = None, **values: object) -> None:
        flags = (f"--namespace={self.kube.name}", f"--is-upgrade={action == 'upgrade'}")
        manifests = template(self.options, self.values | values, *flags, chart=self.chart)
        self.kube.release(action, manifests, before_change)
        self.values |= values

    def run(self, *words: object, stdin: str = "") -> str:
        """Like `kubectl exec sq-0 -- sq WORDS`."""
        done = self.kube.pods[0].exec("sq", *map(str, words), stdin=stdin)
        if done.returncode:
            raise CheckFailed(f"sq {words} failed: {done.stderr}")
        return done.stdout

    def status(self) -> Any:
        return json.loads(self.run("cluster", "status", "--json"))

    def check_alive(self) -> None:
        for pod in self.kube.pods.values():
            check(pod.problems, [], f"the problems of {pod.name}")

    def check_members(self, count: int) -> None:
        """The cluster consists of the pods, and of nothing else."""
        expected = [(f"sq-{ordinal}", "active", True) for ordinal in range(count)]

        def matches() -> bool:
            brokers = self.status()["brokers"]
            return sorted((b["peer_address"].split(".")[0], b["state"], bool(b["alive"])) for b in brokers) == expected

        check(sorted(self.kube.pods), list(range(count)), "the pods")
        wait_until(matches, f"the cluster has exactly {count} active brokers")

    def check_drained(self, count: int) -> None:
        brokers = [b for b in self.status()["brokers"] if b["state"] == "draining"]
        check([(b["alive"], b["leaders"], b["segments"]) for b in brokers], [(True, 0, 0)] * count, "drained brokers")

    def login(self, user: str, protocol: str) -> dict[str, str]:
        password = self.kube.secrets["sq"][f"{user}-password"]
        sasl = {"sasl.mechanism": "SCRAM-SHA-512", "sasl.username": user, "sasl.password": password}
        return sasl | {"security.protocol": protocol}

    def load(self, security: dict[str, str] | None = None) -> Load:
        load = self.enter_context(closing(Load(self, security=security)))
        load.wait_progress(100)
        # Every restart seals segments. Small ones would pile up faster than a busy machine copies them.
        self.run("topic", "alter", TOPIC, "--config=segment.bytes=1MiB")
        return load


def restarts(options: Options, directory: Path) -> None:
    with Release(options, directory, {}) as release:
        kube = release.kube
        release.helm("install")
        release.check_members(3)
        first = release.status()
        check(sorted(broker["rack"] for broker in first["brokers"]), list(ZONES), "the racks")
        with closing(http.client.HTTPConnection(kube.pods[0].box.address, 9080, timeout=TIMEOUT)) as console:
            console.request("POST", "/api/session")
            check(console.getresponse().status, 403, "a console login over the network without TLS")
        anonymous = kube.pods[0].box.run(["sq", "topic", "list", f"--bootstrap={release.bootstrap}"], {})
        check("SASL" in anonymous.stderr and anonymous.returncode, 1, f"a client without a login ({anonymous})")
        load = release.load(release.login("admin", "SASL_PLAINTEXT"))
        load.commit()

        release.helm("upgrade", config={"default_partitions": 2})
        load.wait_progress()
        release.run("topic", "create", "wide")
        check(len(json.loads(release.run("topic", "segments", "wide", "--json"))["partitions"]), 2, "partitions")

        # Only readiness paces this. The first pod is the one that may found a cluster.
        for ordinal in range(3 if options.all else 1):
            kube.delete_pod(ordinal, graceful=ordinal != 1)
            shutil.rmtree(kube.volume(ordinal))
            kube.create_pod(ordinal)
            kube.wait_ready()
        load.wait_progress()
        release.helm("upgrade")
        release.check_members(3)
        check(release.status()["cluster_id"], first["cluster_id"], "the cluster id")
        load.check_commit()
        load.finish()


def scaling(options: Options, directory: Path) -> None:
    with Release(options, directory, OPEN | {"journal": {"size": "5Gi"}}) as release:
        kube = release.kube
        # As before Kubernetes 1.35.
        kube.zones = ("",)
        release.helm("install")
        load = release.load()
        release.helm("upgrade", replicas=5)
        release.check_members(5)
        check({broker["rack"] for broker in release.status()["brokers"]}, {None}, "the racks")

        # The first drain is accepted, and the second refused.
        release.run("topic", "create", "wide", "--replication-factor=4")
        release.run("produce", "wide", stdin="kept\n")
        check_fails(partial(release.helm, "upgrade", replicas=3), HookFailed, "wide (factor 4)")
        release.check_members(5)
        release.run("topic", "alter", "wide", "--replication-factor=3")
        release.helm("upgrade", partial(release.check_drained, 2), replicas=3)
        release.check_members(3)
        load.wait_progress()

        check((kube.volume(0, "journal") / "journal/owner").exists(), True, "the journal is on its own volume")
        for claim in ("data", "journal"):
            shutil.rmtree(kube.volume(4, claim))
        release.helm("upgrade", replicas=5)
        release.check_members(5)
        check("was decommissioned" in kube.pods[3].problems.pop(), True, "the old volume causes one restart")
        check(len(list(kube.volume(3).glob("data.decommissioned-*/@member"))), 1, "directories set aside")
        check(release.run("consume", "wide"), "kept\n", "the other topic")
        load.wait_progress()
        load.finish()


def issue_certificate(release: Release, directory: Path) -> Path:
    """Creates the Secret with the names that values.yaml asks for. Returns the CA's file."""
    names = f"DNS:{release.host},DNS:*.sq-brokers.{release.kube.name}.svc.cluster.local"
    names += f",DNS:*.kafka.example.com,IP:127.0.3.1,IP:{NODE_IP}"
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    script = f"""{request} -subj /CN=ca -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign
        {request} -subj /CN=sq -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key -addext 'subjectAltName={names}' \
            -addext extendedKeyUsage=serverAuth,clientAuth -addext basicConstraints=CA:FALSE"""
    subprocess.run(["sh", "-ec", script], cwd=directory, capture_output=True, check=True)
    release.kube.secrets["tls"] = {key: (directory / key).read_text() for key in ("ca.crt", "tls.crt", "tls.key")}
    return directory / "ca.crt"


def scrape(kube: Namespace, ordinal: int) -> str:
    """Reads a pod's metrics as the PodMonitor says."""
    (endpoint,) = of_kind(kube.manifests, "PodMonitor")[0]["spec"]["podMetricsEndpoints"]
    stored = dict(kube.secrets)
    for secret in of_kind(kube.manifests, "Secret"):
        stored[secret["metadata"]["name"]] = {key: base64.b64decode(v).decode() for key, v in secret["data"].items()}
    selectors = (endpoint["basicAuth"]["username"], endpoint["basicAuth"]["password"])
    user, password, ca = (stored[s["name"]][s["key"]] for s in (*selectors, endpoint["tlsConfig"]["ca"]["secret"]))
    with closing(http.client.HTTPConnection(kube.pods[ordinal].box.address)) as connection:
        plain = socket.create_connection((connection.host, 9080), TIMEOUT)
        context = ssl.create_default_context(cadata=ca)
        connection.sock = context.wrap_socket(plain, server_hostname=endpoint["tlsConfig"]["serverName"])
        login = base64.b64encode(f"{user}:{password}".encode()).decode()
        connection.request("GET", endpoint["path"], headers={"Authorization": f"Basic {login}"})
        return connection.getresponse().read().decode()


def secured(options: Options, directory: Path) -> None:
    with closing(s3.S3Server(options.minio, directory)) as server, Release(options, directory, SECURED) as release:
        kube, ca = release.kube, issue_certificate(release, directory)
        kube.secrets["ca"] = {"root.pem": kube.secrets["tls"].pop("ca.crt")}
        release.values["tls"] = {"secretName": "tls", "caSecretName": "ca", "caKey": "root.pem"}
        server.use_private_ca()
        server.start()
        kube.loopback_ports.append(int(server.endpoint.rpartition(":")[2]))
        kube.secrets["s3"] = {"AWS_ACCESS_KEY_ID": server.root.access_key, "AWS_SECRET_ACCESS_KEY": server.root.secret}
        kube.secrets["s3-ca"] = {"ca.crt": server.ca.read_text() if server.ca else ""}
        bucket = {"url": s3.URL, "endpoint": server.endpoint, "region": s3.REGION}
        release.helm("install", replicas=4, bucket=bucket | {"secretName": "s3", "caSecretName": "s3-ca"})
        load = release.load(release.login("app", "SASL_SSL") | {"ssl.ca.location": str(ca)})

        # Scales down, restarts and sets the users' passwords, all in one upgrade.
        release.helm("upgrade", partial(release.check_drained, 1), replicas=3, podAnnotations={"restart": "1"})
        release.check_members(3)
        load.wait_progress()
        load.finish()
        for ordinal in kube.pods:
            wait_until(partial(is_scraped, kube, ordinal), f"pod {ordinal} is scraped")
        release.run("backup", "--verify")
        check(any("manifests/" in key for key in server.list_all("")), True, "the bucket has a manifest")


def is_scraped(kube: Namespace, ordinal: int) -> bool:
    return "\nsq_ready 1" in scrape(kube, ordinal)


def mistakes(options: Options, directory: Path) -> None:
    with Release(options, directory, OPEN | {"safeToStopSeconds": 5}) as release:
        kube = release.kube
        release.helm("install")
        load, first = release.load(), kube.manifests
        check_fails(partial(release.helm, "upgrade", replicas=1), HookFailed, "go down to 2 first")
        release.helm("upgrade", replicas=5)
        load.wait_progress(100)

        # `kubectl scale` stops two pods at once. The cluster may be unavailable until they return.
        kube.scale(3)
        kube.scale(5)
        kube.wait_ready()
        load.wait_progress()
        release.check_members(5)
        kube.scale(4)
        # The hook refuses until the stopped broker's segments are repaired, which takes longer than it waits here.
        for broker in range(1, 5):
            release.run("cluster", "safe-to-stop", broker, "--ignore-permanent", "--wait=90s")
        release.helm("upgrade", replicas=4)
        release.check_members(4)

        kube.release("rollback", first, partial(release.check_drained, 1))
        release.check_members(3)
        load.wait_progress()

        # An uninstall stops all pods together.
        kube.scale(0)
        release.helm("install", replicas=3)
        load.wait_progress()
        load.finish()


def slow_drain(options: Options, directory: Path) -> None:
    with Release(options, directory, OPEN | {"config": {"cluster.repair_bytes_per_second": 1024}}) as release:
        release.helm("install", replicas=4)
        release.run("topic", "create", "large", "--partitions=4")
        for partition in range(4):
            release.run("produce", "large", f"--partition={partition}", stdin=secrets.token_hex(400_000))
        shrink = partial(release.helm, "upgrade", replicas=3, hooks={"timeoutSeconds": 5})
        check_fails(shrink, HookFailed, "has not finished")
        check([broker["state"] for broker in release.status()["brokers"]].count("draining"), 1, "drains")
        release.helm("upgrade")
        release.check_members(4)


def one_broker(options: Options, directory: Path) -> None:
    with Release(options, directory, OPEN) as release:
        release.helm("install", replicas=1)
        load = release.load()
        release.helm("upgrade", podAnnotations={"restart": "1"})
        for replicas in (3, 2, 1):
            load.wait_progress()
            release.helm("upgrade", replicas=replicas)
            release.check_members(replicas)
        load.wait_progress()
        load.finish()


def topics(options: Options, directory: Path) -> None:
    with Release(options, directory, TOPICS | {"replicas": 1}) as release:

        def check_orders(partitions: int, retention_ms: int) -> None:
            check(f"orders\t{partitions} partitions" in release.run("topic", "list"), True, "the partition count")
            check(f"retention.ms={retention_ms}" in release.run("topic", "describe", "orders"), True, "the retention")
            check(release.run("consume", "orders"), "kept\n", "the records")

        release.helm("install")
        release.run("produce", "orders", stdin="kept\n")
        release.helm("upgrade")
        check_orders(6, 30 * 86_400_000)
        installed = release.kube.manifests

        longer = {"name": "orders", "partitions": 8, "replicationFactor": 1, "config": {"retention.ms": 10**10}}
        release.helm("upgrade", topics=[longer, {"name": "-other", "config": {"retention.ms": "7 days"}}])
        check_orders(8, 10**10)
        release.helm("upgrade", topics=[{"name": "orders", "partitions": 2}])
        erasing = {"name": "orders", "config": {"retention.ms": 1, "undo.window.ms": 0}}
        check_fails(partial(release.helm, "upgrade", topics=[erasing, {"name": "last"}]), HookFailed, "--yes")
        release.kube.release("rollback", installed)
        release.helm("upgrade", topics=[])
        check_orders(8, 10**10)
        check(release.run("topic", "list").split()[::3], ["-other", "last", "orders"], "the topics")


def new_secret(options: Options, directory: Path) -> None:
    with Release(options, directory, {}) as release:
        release.helm("install")
        load = release.load(release.login("admin", "SASL_PLAINTEXT"))
        _, both, only_new = code_blocks("kubernetes.md", "Change the cluster secret")
        release.kube.secrets["sq"]["cluster-secret-2"] = secrets.token_hex(32)
        for values in (both, only_new):
            release.helm("upgrade", **yaml.safe_load(values))
            load.wait_progress()
        del release.kube.secrets["sq"]["cluster-secret"]
        release.kube.delete_pod(0)
        release.kube.create_pod(0)
        release.kube.wait_ready()
        release.check_members(3)
        load.finish()


def empty_first_pod(options: Options, directory: Path) -> None:
    with Release(options, directory, OPEN) as release:
        kube = release.kube
        release.helm("install")
        release.run("produce", "orders", stdin="kept\n")
        release.run("cluster", "safe-to-stop", "--wait=2m")

        def start_alone(warnings: int) -> None:
            for ordinal in list(kube.pods):
                kube.delete_pod(ordinal, graceful=False)
            shutil.rmtree(kube.volume(0))
            log, text = directory / "sq-0.log", "have not answered: sq-1."
            expected = log.read_text().count(text) + warnings
            kube.create_pod(0)
            wait_until(lambda: kube.pods[0].ready or log.read_text().count(text) >= expected, "sq-0 says why it waits")
            check(kube.pods[0].ready, False, "the empty pod is ready")
            release.check_alive()

        # The warnings are ten seconds apart, so three outlast every wait for absent seeds.
        start_alone(warnings=3)
        kube.scale(3)
        kube.wait_ready()
        check(release.run("consume", "orders"), "kept\n", "the first cluster's records")

        # The warning's advice. An installation has no hooks here, like an upgrade with --no-hooks.
        start_alone(warnings=1)
        kube.delete_pod(0, graceful=False)
        release.helm("install", replicas=1)
        release.check_members(1)


def broker_down(options: Options, directory: Path) -> None:
    with Release(options, directory, {"replicas": 4}) as release:
        kube = release.kube
        # Argo CD runs the check before the installation too. In a real upgrade, silence is a refusal.
        values = release.values | {"hooks": {"drain": False}, "safeToStopSeconds": 0}
        synced = template(options, values, f"--namespace={kube.name}")
        kube.run_hooks(synced, "pre-upgrade")
        refused = partial(release.helm, "upgrade", safeToStopSeconds=0)
        check_fails(refused, HookFailed, "The upgrade was refused")

        release.helm("install")
        load = release.load(release.login("admin", "SASL_PLAINTEXT"))
        kube.delete_pod(1)
        # The cluster could now spare another broker, but the upgrade still does not begin.
        release.run("cluster", "safe-to-stop", "--wait=3m")
        running, down = dict(kube.pods), f"sq-1.sq-brokers.{kube.name}.svc.cluster.local:9093 is down"
        check_fails(refused, HookFailed, down)
        check_fails(partial(kube.run_hooks, synced, "pre-upgrade"), HookFailed, down)

        release.helm("upgrade", updateStrategy="OnDelete", podAnnotations={"repaired": "1"})
        kube.wait_ready()
        check(running.items() <= kube.pods.items(), True, "the other pods kept running")
        release.helm("upgrade", updateStrategy="RollingUpdate")
        release.check_members(4)
        load.wait_progress()
        load.finish()


def check_outside_client(release: Release, *flags: str) -> None:
    """Writes to every broker and reads it back, with a client that cannot resolve the names inside Kubernetes."""
    (hosts := release.kube.directory / "outside-hosts").write_text(release.kube.expose())

    def outside(*words: str, stdin: str = "") -> str:
        hide_names = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"']
        return run(*hide_names, hosts, release.options.sq, *words, *flags, "--timeout-ms=1m", stdin=stdin)

    outside("topic", "create", "outside", "--partitions=9", "--replication-factor=1")
    lines = sorted(map(str, range(200)))
    outside("produce", "outside", "-K:", stdin="".join(f"{line}:{line}\n" for line in lines))
    check(sorted(outside("consume", "outside").split()), lines, "the records")
    partitions = json.loads(release.run("topic", "segments", "outside", "--json"))["partitions"]
    check(len({partition["leader"] for partition in partitions}), len(release.kube.pods), "the number of leaders")


def admin_flags(release: Release, ca: Path) -> list[str]:
    (password := ca.with_name("password")).write_text(release.kube.secrets["sq"]["admin-password"])
    return ["--sasl-username=admin", f"--sasl-password-file={password}", f"--tls-ca={ca}"]


def load_balancers(options: Options, directory: Path) -> None:
    values = yaml.safe_load(code_blocks("kubernetes.md", "Connect from outside")[0])
    values["external"]["brokers"] = [{}, {"host": "127.0.3.1", "loadBalancerIP": "127.0.3.1"}]
    with Release(options, directory, values | {"tls": {"secretName": "tls", "caKey": "tls.crt"}}) as release:
        ca = issue_certificate(release, directory)
        del release.kube.secrets["tls"]["ca.crt"]
        release.helm("install")
        release.helm("upgrade")
        check_outside_client(release, "--bootstrap=sq.kafka.example.com:9094", *admin_flags(release, ca))
        check(release.kube.delete_pod(2, graceful=True), 0, "the status of preStop")


def node_ports(options: Options, directory: Path) -> None:
    (other := directory / "source").mkdir()
    with (
        Release(options, directory, {"tls": {"secretName": "tls"}}) as release,
        Release(options, other, OPEN) as source,
    ):
        ca = issue_certificate(release, directory)
        release.kube.secrets["old-kafka"] = {"kafka.properties": f"bootstrap.servers={source.bootstrap}"}
        release.helm("install")
        release.helm("upgrade", external={"type": "NodePort", "host": NODE_IP}, **MIRROR_FILE)
        release.helm("upgrade", replicas=4)
        check_outside_client(release, f"--bootstrap={NODE_IP}:30094", *admin_flags(release, ca))

        source.helm("install", replicas=1)
        source.run("produce", "orders", stdin="copied\n")
        release.run(*code_blocks("kubernetes.md", "Mount other files")[1].partition("-- sq ")[2].split())
        consume = partial(release.kube.pods[0].exec, "sq", "consume", "orders")
        wait_until(lambda: consume().stdout == "copied\n", "the mirror has copied the record")


def released(options: Options, directory: Path) -> None:
    def immutable_fields(values: Manifest, chart: Path) -> list[object]:
        (found,) = of_kind(template(options, values, chart=chart), "StatefulSet")
        fields = ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates")
        return [found["metadata"]["name"], *(found["spec"][field] for field in fields)]

    old = released_chart(directory)
    for values in ({}, RELEASED_VALUES, {"config": {"journal.dir": "/var/lib/sq/journal"}}):
        check(immutable_fields(values, CHART), immutable_fields(values, old), "the immutable fields")
    with Release(options, directory, SECURED | {"image": {"tag": "old"}}) as release:
        ca = issue_certificate(release, directory)
        release.chart, release.kube.sq = old, releases.binary(options.releases, releases.LATEST)
        release.helm("install")
        installed = release.kube.manifests
        load = release.load(release.login("app", "SASL_SSL") | {"ssl.ca.location": str(ca)})
        # Unchanged values keep the old image, also for the hooks.
        release.chart = CHART
        release.helm("upgrade")
        release.kube.sq = options.sq
        release.helm("upgrade", image={"tag": "new"})
        load.wait_progress()
        release.kube.sq = releases.binary(options.releases, releases.LATEST)
        release.kube.release("rollback", installed)
        load.wait_progress()
        release.kube.sq = options.sq
        release.helm("upgrade")
        check(json.loads(release.run("upgrade", "finalize", "--yes", "--json"))["changed"], True, "finalizing")
        release.check_members(3)
        load.wait_progress()
        load.finish()


def main() -> int:
    sandbox.enter()
    parser = argument_parser(__doc__, jobs=2)
    parser.add_argument("--helm", type=Path, default=ROOT / "target/helm/bin/helm", help="Helm's binary")
    parser.add_argument("--minio", type=Path, default=ROOT / "target/s3/bin/minio", help="the S3 server's binary")
    parser.add_argument("--all", action="store_true", help="also run the slower tests and steps")
    parser.add_argument("--releases", type=Path, default=ROOT / "target/releases", help=releases.HELP)
    options = parser.parse_args()
    for tool, function in ((options.helm, "deploy_tools"), (BUSYBOX, "deploy_tools"), (options.minio, "s3_server")):
        if not tool.is_file():
            parser.error(f"{tool} is missing; run `bash .ci/run {function}`")
    tests = [restarts, scaling, secured, render, overrides, empty_first_pod, broker_down, load_balancers, node_ports]
    tests += [topics]
    tests += [mistakes, slow_drain, one_broker, new_secret, released] if options.all else []
    with tempfile.TemporaryDirectory() as directory, closing(sandbox.Network(Path(directory))) as options.network:
        return run_jobs({test.__name__: partial(test, options) for test in tests}, options)


if __name__ == "__main__":
    sys.exit(main())
