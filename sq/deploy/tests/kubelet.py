"""A small stand-in for Kubernetes and for Helm's order of steps, which runs rendered manifests in the sandbox.

- `Pod` is the kubelet: variables, `$(NAME)`, volumes, the user, probes, restarts, and preStop before SIGTERM.
- `Namespace` is the StatefulSet controller and the DNS. Every new pod gets a new address.
- `Namespace.release` is Helm without `--wait`: the pre hooks, then the change, and the post hooks while it rolls out.

Nothing here schedules pods, enforces a NetworkPolicy or a disruption budget, or limits resources.
"""

import contextlib
import http.client
import re
import shutil
import signal
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from sandbox import Mount, Network

from suite.checks import CheckFailed
from suite.clients import ROOT

Manifest = dict[str, Any]
ZONES = ("zone-a", "zone-b", "zone-c")
# Every node port is open there.
NODE_IP = "127.0.1.1"
POD_NAME = "statefulset.kubernetes.io/pod-name"
BUSYBOX = ROOT / "target/containers/bin/busybox"
POLL_SECONDS = 0.25
# Copying a broker's segments takes minutes with a debug build on a busy machine.
COPY_SECONDS = 400


class HookFailed(CheckFailed):
    """The text has the Job's output."""


def of_kind(manifests: Iterable[Manifest], kind: str) -> list[Manifest]:
    return [manifest for manifest in manifests if manifest["kind"] == kind]


def expand(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\$|\$\((\w+)\)", lambda m: variables.get(m[1], m[0]) if m[1] else "$", text)


class Pod:
    def __init__(self, namespace: Namespace, name: str, template: Manifest, zone: str = "") -> None:
        self.name, self.template, self._namespace = name, template, namespace
        self.labels = template["metadata"]["labels"] | ({"topology.kubernetes.io/zone": zone} if zone else {})
        self.labels[POD_NAME] = name
        self._spec = template["spec"]
        self._main, self.log = self._spec["containers"][0], namespace.directory / f"{name}.log"
        mounts = [self._mount(mount) for mount in self._main.get("volumeMounts") or []]
        user = (self._spec["securityContext"]["runAsUser"], self._spec["securityContext"]["runAsGroup"])
        self.box = namespace.network.container(name, namespace.sq, [namespace.busybox, *mounts], user)
        for port in namespace.loopback_ports:
            self.box.borrow(port)
        self.ready = False
        # What Kubernetes would have reported as events.
        self.problems: list[str] = []
        self._process: subprocess.Popen[bytes] | None = None
        self._stopping, self._thread = threading.Event(), threading.Thread(target=self._supervise, daemon=True)

    def _mount(self, mount: Manifest) -> Mount:
        volumes = {volume["name"]: volume for volume in self._spec.get("volumes") or []}
        if volume := volumes.get(mount["name"]):
            source = self._namespace.directory / f"{self.name}-{mount['name']}"
            source.mkdir(exist_ok=True)
            spec = volume.get("projected") or volume["secret"]
            for secret in (part["secret"] for part in spec.get("sources", [volume])):
                data = self._namespace.secrets[secret.get("name") or secret["secretName"]]
                for item in secret.get("items") or [{"key": key, "path": key} for key in data]:
                    (source / item["path"]).unlink(missing_ok=True)
                    (source / item["path"]).write_text(data[item["key"]])
                    (source / item["path"]).chmod(spec.get("defaultMode", 0o644))
            return Mount(source / mount.get("subPath", ""), mount["mountPath"], read_only=True)
        source = self._namespace.directory / f"{mount['name']}-{self.name}"
        (source / "lost+found").mkdir(parents=True, exist_ok=True)
        return Mount(source, mount["mountPath"])

    def _variables(self, container: Manifest) -> dict[str, str]:
        variables: dict[str, str] = {}
        for variable in container["env"]:
            match variable.get("valueFrom"):
                case None:
                    value = expand(variable["value"], variables)
                case {"secretKeyRef": {"name": secret, "key": key}}:
                    value = self._namespace.secrets[secret][key]
                case {"configMapKeyRef": {"name": name, "key": key}}:
                    maps = of_kind(self._namespace.manifests, "ConfigMap")
                    (value,) = (each["data"][key] for each in maps if each["metadata"]["name"] == name)
                case {"fieldRef": {"fieldPath": "metadata.name"}}:
                    value = self.name
                case {"fieldRef": {"fieldPath": path}} if label := re.fullmatch(r"metadata\.labels\['(.+)'\]", path):
                    value = self.labels.get(label[1], "")
                case other:
                    raise CheckFailed(f"the stand-in does not know {other}")
            variables[variable["name"]] = value
        return variables

    def _start(self, container: Manifest) -> subprocess.Popen[bytes]:
        variables = self._variables(container)
        return self.box.start([expand(word, variables) for word in container["command"]], variables, self.log)

    def run_to_completion(self) -> bool:
        """Runs a Job's containers in order. Returns whether all succeeded."""
        with contextlib.closing(self.box):
            return all(self._start(each).wait() == 0 for each in [*self._spec.get("initContainers", []), self._main])

    def exec(self, *argv: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return self.box.run(argv, self._variables(self._main), stdin)

    def start(self) -> None:
        self._process = self._start(self._main)
        self._thread.start()

    def port(self, name: str) -> int:
        return next(port["containerPort"] for port in self._main["ports"] if port["name"] == name)

    def _probe(self, probe: Manifest) -> bool:
        get, timeout = probe["httpGet"], probe["timeoutSeconds"]
        port = self.port(get["port"])
        connection = http.client.HTTPConnection(self.box.address, port, timeout)
        if get["scheme"] == "HTTPS":
            # The kubelet does not verify certificates.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            connection = http.client.HTTPSConnection(self.box.address, port, timeout=timeout, context=context)
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            connection.request("GET", get["path"])
            return connection.getresponse().status == http.client.OK
        return False

    def _supervise(self) -> None:
        liveness, readiness = self._main["livenessProbe"], self._main["readinessProbe"]
        due, failures = 0.0, 0
        # A pod that is not ready is probed more often than the manifest says, to save time.
        while not self._stopping.wait(readiness["periodSeconds"] if self.ready else POLL_SECONDS) and self._process:
            if self._process.poll() is not None:
                self.problems.append(f"exit {self._process.returncode}: {self.log.read_text()[-1000:]}")
                self._process = self._start(self._main)
            if time.monotonic() >= due:
                due = time.monotonic() + liveness["periodSeconds"]
                failures = 0 if self._probe(liveness) else failures + 1
                if failures == liveness["failureThreshold"]:
                    self.problems.append("the liveness probe failed")
            ready = self._probe(readiness)
            if ready != self.ready:
                self.ready = ready
                self._namespace.publish_names()

    def terminate(self) -> int:
        """Requires a clean exit within the grace period. Returns the exit status of the preStop hook."""
        deadline = time.monotonic() + self._spec["terminationGracePeriodSeconds"]
        self._stopping.set()
        self._thread.join()
        self.ready = False
        self._namespace.publish_names()
        hook = self.exec(*self._main["lifecycle"]["preStop"]["exec"]["command"])
        with self.log.open("a") as log:
            log.write(f"preStop exited with {hook.returncode}: {hook.stdout}{hook.stderr}")
        if self._process:
            self.box.signal(self._process, signal.SIGTERM)
            if self._process.wait(deadline - time.monotonic()):
                raise CheckFailed(f"{self.name} did not stop cleanly: {self.log.read_text()[-1000:]}")
        return hook.returncode

    def kill(self) -> None:
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join()
        self.box.close()


class Namespace:
    """Holds one release. Its volumes and logs are in `directory`."""

    def __init__(self, name: str, network: Network, sq: Path, directory: Path) -> None:
        self.name, self.network, self.sq, self.directory = name, network, sq, directory
        self.secrets: dict[str, dict[str, str]] = {}
        # The test's servers that pods reach on their own loopback address.
        self.loopback_ports: list[int] = []
        self.zones: tuple[str, ...] = ZONES
        self.manifests: list[Manifest] = []
        self.pods: dict[int, Pod] = {}
        self._dns = threading.Lock()
        self.busybox = Mount(directory / "bin", "/bin", read_only=True)
        self.busybox.source.mkdir()
        subprocess.run([shutil.copy(BUSYBOX, self.busybox.source), "--install", self.busybox.source], check=True)

    def close(self) -> None:
        for pod in self.pods.values():
            pod.kill()

    @property
    def _set(self) -> Manifest:
        (found,) = of_kind(self.manifests, "StatefulSet")
        return found

    def publish_names(self) -> None:
        """A Service's name leads straight to its pods, without a virtual address."""
        with self._dns:
            names: dict[str, list[str]] = {}
            for service in of_kind(self.manifests, "Service"):
                name, spec = service["metadata"]["name"], service["spec"]
                host = f"{name}.{self.name}.svc.cluster.local"
                for pod in list(self.pods.values()):
                    is_selected = spec["selector"].items() <= pod.labels.items()
                    if is_selected and (pod.ready or spec.get("publishNotReadyAddresses")):
                        names.setdefault(host, []).append(pod.box.address)
                        if spec.get("clusterIP") == "None" and name == self._set["spec"]["serviceName"]:
                            names[f"{pod.name}.{host}"] = [pod.box.address]
            self.network.set_names(self.name, names)

    def expose(self) -> str:
        """Relays each node port and load balancer to its first pod. Returns the hosts file of an outside client."""
        hosts = ""
        for number, service in enumerate(of_kind(self.manifests, "Service"), 1):
            spec, port = service["spec"], service["spec"]["ports"][0]
            pod = next(pod for _, pod in sorted(self.pods.items()) if spec["selector"].items() <= pod.labels.items())
            if spec.get("type") == "NodePort":
                pod.box.publish(port["nodePort"], pod.port(port["targetPort"]), NODE_IP)
            elif spec.get("type") == "LoadBalancer":
                address = spec.get("loadBalancerIP", f"127.0.2.{number}")
                pod.box.publish(port["port"], pod.port(port["targetPort"]), address)
                if name := service["metadata"].get("annotations", {}).get("external-dns.alpha.kubernetes.io/hostname"):
                    hosts += f"{address} {name}\n"
        return hosts

    def volume(self, ordinal: int, claim: str = "data") -> Path:
        return self.directory / f"{claim}-{self._set['metadata']['name']}-{ordinal}"

    def create_pod(self, ordinal: int) -> None:
        name, zone = f"{self._set['metadata']['name']}-{ordinal}", self.zones[ordinal % len(self.zones)]
        self.pods[ordinal] = Pod(self, name, self._set["spec"]["template"], zone)
        self.publish_names()
        self.pods[ordinal].start()

    def delete_pod(self, ordinal: int, graceful: bool = True) -> int:
        """Returns the exit status of the preStop hook."""
        status = self.pods[ordinal].terminate() if graceful else 0
        self.pods.pop(ordinal).kill()
        self.publish_names()
        return status

    def wait_ready(self, first: int = 0) -> None:
        """Waits for the pods from this ordinal on."""
        deadline = time.monotonic() + COPY_SECONDS
        while unready := [pod for ordinal, pod in self.pods.items() if ordinal >= first and not pod.ready]:
            if time.monotonic() > deadline or len(unready[0].problems) > 3:
                raise CheckFailed(f"{unready[0].name} is not ready: {unready[0].log.read_text()[-1000:]}")
            time.sleep(0.1)

    def scale(self, replicas: int) -> None:
        """Surplus pods stop together, as under the Parallel policy."""
        with ThreadPoolExecutor(len(self.pods) + 1) as pool:
            list(pool.map(self.delete_pod, [ordinal for ordinal in self.pods if ordinal >= replicas]))
        for ordinal in sorted(set(range(replicas)) - set(self.pods)):
            self.create_pod(ordinal)
            if self._set["spec"]["podManagementPolicy"] != "Parallel":
                self.wait_ready()

    def _roll_out(self) -> None:
        self.scale(self._set["spec"]["replicas"])
        if self._set["spec"]["updateStrategy"]["type"] == "OnDelete":
            return
        for ordinal in sorted(self.pods, reverse=True):
            # Kubernetes does not look at the pods that it has yet to update.
            self.wait_ready(ordinal + 1)
            if self.pods[ordinal].template != self._set["spec"]["template"]:
                if self.delete_pod(ordinal):
                    raise CheckFailed(f"pod {ordinal} was stopped although that was not safe")
                self.create_pod(ordinal)
        self.wait_ready()

    def run_hooks(self, manifests: list[Manifest], event: str) -> None:
        jobs = of_kind(manifests, "Job")
        for job in sorted(jobs, key=lambda job: int(job["metadata"]["annotations"]["helm.sh/hook-weight"])):
            if event not in job["metadata"]["annotations"]["helm.sh/hook"].split(","):
                continue
            name, spec = job["metadata"]["name"], job["spec"]
            for attempt in range(spec["backoffLimit"] + 1):
                time.sleep(2**attempt - 1)
                if Pod(self, name, spec["template"]).run_to_completion():
                    break
            else:
                raise HookFailed(f"{name} failed: {(self.directory / f'{name}.log').read_text()[-1000:]}")

    def release(self, action: str, manifests: list[Manifest], before_change: Callable[[], None] | None = None) -> None:
        """`action` is install, upgrade or rollback. Returns once the hooks and the rollout are done."""
        self.run_hooks(manifests, f"pre-{action}")
        if before_change:
            before_change()
        self.manifests = manifests
        with ThreadPoolExecutor(1) as pool:
            hooks = pool.submit(self.run_hooks, manifests, f"post-{action}")
            self._roll_out()
            hooks.result()
