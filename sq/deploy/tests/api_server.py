"""Runs Helm and the manual's recipes against a real API server and controller manager, on a private loopback address.

There is no node and no broker. A thread reports each broker's pod as ready and each Job's pod as finished.
"""

import contextlib
import json
import os
import secrets
import ssl
import subprocess
import sys
import threading
import urllib.request
from argparse import Namespace as Options
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "crates/sq-broker/tests/clients"))

import sandbox
from chart import EVERYTHING, check, check_fails, released_chart
from kubelet import Manifest
from manual import code_blocks

from suite.checks import TIMEOUT, CheckFailed, wait_until
from suite.clients import ROOT
from suite.jobs import argument_parser, run_jobs

SERVER = "https://127.0.0.1:6443"
DEFAULT = "/api/v1/namespaces/default"
UPGRADE = "helm upgrade sq sq/deploy/helm/sq -f sq.yaml"
ROLLOUT = "kubectl rollout status statefulset/sq"
CERTIFICATE = """openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=kubernetes -addext subjectAltName=IP:127.0.0.1 \
    -keyout key.pem -out cert.pem"""
ETCD = "etcd --data-dir=etcd --listen-client-urls=http://127.0.0.1:2379 --advertise-client-urls=http://127.0.0.1:2379"
API_SERVER = """kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1
    --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --service-cluster-ip-range=10.0.0.0/24
    --tls-cert-file=cert.pem --tls-private-key-file=key.pem --token-auth-file=tokens --service-account-issuer=test
    --service-account-key-file=key.pem --service-account-signing-key-file=key.pem"""
CONTROLLERS = """kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0
    --controllers=statefulset,job,garbagecollector,serviceaccount,disruption"""


class Kubernetes(contextlib.ExitStack):
    def __init__(self, options: Options, directory: Path) -> None:
        super().__init__()
        self.directory, self._token = directory, secrets.token_hex(16)
        path = f"{options.kubernetes.resolve()}:{options.helm.resolve().parent}:{os.environ['PATH']}"
        self._env = {"PATH": path, "HOME": str(directory), "KUBECONFIG": str(directory / "kubeconfig")}
        self.failing_job = ""
        (directory / "sq").symlink_to(ROOT / "sq")
        (directory / "tokens").write_text(f"{self._token},admin,admin,system:masters\n")
        self.shell(f"""{CERTIFICATE}
            kubectl config set-cluster test --server={SERVER} --certificate-authority=cert.pem
            kubectl config set-credentials test --token={self._token}
            kubectl config set-context test --cluster=test --user=test
            kubectl config use-context test""")
        self._tls = ssl.create_default_context(cafile=directory / "cert.pem")

    def start(self) -> None:
        self._start(ETCD)
        self._start(API_SERVER)
        wait_until(partial(self._exists, DEFAULT), "the API server answers")
        self._start(CONTROLLERS)
        wait_until(partial(self._exists, f"{DEFAULT}/serviceaccounts/default"), "the controllers run")
        storage = {"metadata": {"name": "fast"}, "provisioner": "test", "allowVolumeExpansion": True}
        self.call("/apis/storage.k8s.io/v1/storageclasses", "POST", storage)
        stopping = threading.Event()
        self.callback(stopping.set)
        threading.Thread(target=self._report_status, args=(stopping,), daemon=True).start()

    def _start(self, command: str) -> None:
        argv = command.split()
        with (self.directory / f"{argv[0]}.out").open("w") as log:
            process = subprocess.Popen(argv, cwd=self.directory, env=self._env, stdout=log, stderr=log)
        self.callback(self.enter_context(process).kill)

    def shell(self, script: str) -> str:
        argv = ["bash", "-ec", script]
        done = subprocess.run(
            argv, cwd=self.directory, env=self._env, capture_output=True, text=True, timeout=300, check=False
        )
        if done.returncode:
            raise CheckFailed(f"{script} failed: {done.stdout}{done.stderr}")
        return done.stdout

    def call(self, path: str, method: str = "GET", body: Manifest | None = None) -> Any:
        content = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": content}
        data = json.dumps(body).encode() if body else None
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self._tls)
        )
        with opener.open(urllib.request.Request(SERVER + path, data, headers, method=method), timeout=TIMEOUT) as reply:
            return json.load(reply)

    def _exists(self, path: str) -> bool:
        with contextlib.suppress(OSError):
            return bool(self.call(path))
        return False

    def objects(self, query: str) -> dict[str, Manifest]:
        return {item["metadata"]["name"]: item for item in self.call(f"{DEFAULT}/{query}")["items"]}

    def _report_status(self, stopping: threading.Event) -> None:
        while not stopping.wait(0.3):
            # A pod may be deleted meanwhile.
            with contextlib.suppress(OSError):
                for name, claim in self.objects("persistentvolumeclaims").items():
                    if claim["status"]["phase"] == "Pending":
                        bound = {"status": {"phase": "Bound"}}
                        self.call(f"{DEFAULT}/persistentvolumeclaims/{name}/status", "PATCH", bound)
                for name, pod in self.objects("pods?fieldSelector=status.phase=Pending").items():
                    status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
                    if job := pod["metadata"]["labels"].get("job-name"):
                        status = {"phase": "Failed" if job == self.failing_job else "Succeeded"}
                    self.call(f"{DEFAULT}/pods/{name}/status", "PATCH", {"status": status})

    def set_values(self, values: Manifest) -> None:
        (self.directory / "sq.yaml").write_text(json.dumps(values))

    def brokers(self) -> list[Manifest]:
        return list(self.objects("pods?labelSelector=app.kubernetes.io/component=broker").values())

    def pod_ids(self) -> set[str]:
        return {pod["metadata"]["uid"] for pod in self.brokers()}

    def refuses(self, flags: str, text: str) -> None:
        generation = "kubectl get statefulsets -o jsonpath={.items[*].metadata.generation}"
        before = self.shell(generation)
        check_fails(partial(self.shell, f"{UPGRADE} {flags}"), CheckFailed, text)
        check(self.shell(generation), before, "the StatefulSet's generation")


def upgrade_released_chart(kube: Kubernetes) -> None:
    kube.shell(f"helm install sq {released_chart(kube.directory)} -f sq.yaml --wait")
    old = kube.pod_ids()
    kube.shell(f"helm upgrade sq sq/deploy/helm/sq --reuse-values; {ROLLOUT}")
    new = kube.pod_ids()
    check((len(new), old & new), (3, set()), "the number of pods, and the old ones among them")
    kube.shell(f"{UPGRADE}; {ROLLOUT}")
    check(kube.pod_ids(), new, "the pods, once the new defaults apply")
    kube.refuses("--set fullnameOverride=other", "cannot change")
    kube.refuses("--set fullnameOverride=sq,nameOverride=other", "cannot change")


def repair_by_upgrade(kube: Kubernetes) -> None:
    old, kube.failing_job = kube.pod_ids(), "sq-check"
    kube.refuses("", "sq-check")
    repair, finish = code_blocks("kubernetes.md", "While a broker is down")
    kube.shell(repair)
    check(len(old & kube.pod_ids()), 2, "the pods that kept running")
    kube.failing_job = ""
    kube.shell(finish)
    check(old & kube.pod_ids(), set(), "the old pods")


def grow_volumes(kube: Kubernetes) -> None:
    old = kube.pod_ids()
    kube.refuses("", "under Volumes")
    kube.shell(*code_blocks("kubernetes.md", "Grow the volumes"))
    kube.shell(f"{UPGRADE} --set replicas=4; {ROLLOUT}; {UPGRADE} --wait")
    check(kube.pod_ids(), old, "the pods")
    sizes = [claim["spec"]["resources"]["requests"] for claim in kube.objects("persistentvolumeclaims").values()]
    check(sizes, [{"storage": "100Gi"}] * 4, "the volumes, with that of a later pod")


def add_journal(kube: Kubernetes) -> None:
    kube.refuses("", "under Volumes")
    kube.shell(*code_blocks("kubernetes.md", "Add a journal volume"))
    volumes = [volume for pod in kube.brokers() for volume in pod["spec"]["volumes"] if volume["name"] == "journal"]
    claims = [volume["persistentVolumeClaim"]["claimName"] for volume in volumes]
    check(claims, [f"journal-sq-{ordinal}" for ordinal in range(3)], "the pods' journals")


def change_secret(kube: Kubernetes) -> None:
    add_key, *steps = code_blocks("kubernetes.md", "Change the cluster secret")
    kube.shell("kubectl create secret generic sq --from-literal=cluster-secret=old")
    kube.shell(add_key)
    check(sorted(kube.objects("secrets")["sq"]["data"]), ["cluster-secret", "cluster-secret-2"], "the Secret's keys")
    for values in steps:
        old = kube.pod_ids()
        (kube.directory / "step.yaml").write_text(values)
        kube.shell(f"{UPGRADE} -f step.yaml; {ROLLOUT}")
        check(old & kube.pod_ids(), set(), "the old pods")


def lifecycle(options: Options, directory: Path) -> None:
    # Kubernetes stores this size as 1536Mi.
    installed = {"storage": {"size": "1.5Gi", "className": "fast"}, "tls": {"secretName": "tls"}}
    # The released chart has another default, whose change would restart the pods.
    installed["spread"] = {"nodes": "required"}
    changed = installed | {"external": {"type": "NodePort", "host": "nodes.test"}}
    grown = changed | {"storage": {"size": "100Gi", "className": "fast"}}
    with Kubernetes(options, directory) as kube:
        kube.start()
        for values, step in (
            (installed, upgrade_released_chart),
            (changed, repair_by_upgrade),
            (grown, grow_volumes),
            (grown | {"journal": {"size": "5Gi"}}, add_journal),
            (grown | {"journal": {"size": "5Gi"}}, change_secret),
        ):
            kube.set_values(values)
            step(kube)
        # The Prometheus Operator is not installed.
        kube.set_values(EVERYTHING | {"metrics": {"enabled": True}, "priorityClassName": ""})
        release = "helm upgrade --install second sq/deploy/helm/sq -f sq.yaml"
        kube.shell(f"{release}; {release}; kubectl rollout status statefulset/second-kafka")


def main() -> int:
    sandbox.enter()
    parser = argument_parser(__doc__, jobs=1)
    parser.add_argument("--helm", type=Path, default=ROOT / "target/helm/bin/helm", help="Helm's binary")
    parser.add_argument("--kubernetes", type=Path, default=ROOT / "target/kubernetes/bin", help="its binaries and etcd")
    options = parser.parse_args()
    for tool in (options.helm, options.kubernetes):
        if not tool.exists():
            parser.error(f"{tool} is missing; run `bash .ci/run deploy_tools`")
    return run_jobs({"lifecycle": partial(lifecycle, options)}, options)


if __name__ == "__main__":
    sys.exit(main())
