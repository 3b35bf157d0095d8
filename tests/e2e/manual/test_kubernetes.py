"""Installing on a real API server. No pod starts; the suite `kubernetes` has a kubelet."""

import re
import shlex

import pytest

from lab.loopback import CHECKOUT
from lab.manual import Block
from lab.tasks import wait_for

from .claims import release, runs
from .machine import Machine

pytestmark = release
WORKLOADS = ["statefulset.apps/buildbuildbuild-cache", "deployment.apps/buildbuildbuild-workers"]


@pytest.fixture(autouse=True)
def api_server(machine: Machine, tls: str) -> None:
    machine.add_tools("kube-api/bin", "helm/bin")
    machine.append("tokens.csv", "open-sesame,admin,admin,system:masters\n")
    machine.spawn("etcd").expect("ready to serve")
    machine.spawn(
        "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=10.0.0.1 --service-cluster-ip-range=10.96.0.0/24"
        " --tls-cert-file=server.pem --tls-private-key-file=server.key --token-auth-file=tokens.csv --authorization-mode=RBAC"
        " --service-account-issuer=https://host --service-account-key-file=server.pem --service-account-signing-key-file=server.key"
    ).expect("Serving securely")
    machine.run(
        "kubectl config set-cluster test --server=https://host:6443\n"
        "kubectl config set-credentials admin --token=open-sesame\n"
        "kubectl config set-context test --cluster=test --user=admin\n"
        "kubectl config use-context test"
    )
    wait_for("the API server is ready", lambda: machine.run("curl -sS https://host:6443/readyz") == "ok")


def names(machine: Machine, kinds: str) -> list[str]:
    return machine.run(f"kubectl -n buildbuildbuild get {kinds} -o name").split()


@runs("docs/how-to/kubernetes.md#install-with-helm", "install")
@runs("docs/how-to/kubernetes.md#connect-clients", "token")
def test_helm(machine: Machine, install: Block, token: Block) -> None:
    machine.run(f"helm package --version=1.2.3 {shlex.quote(str(CHECKOUT))}/packaging/helm/buildbuildbuild")
    machine.run(install.take({"VERSION": "1.2.3"}))
    assert names(machine, "statefulsets,deployments") == WORKLOADS
    assert re.fullmatch(r"\w{32,}", machine.run(token.take()))


@runs("docs/how-to/kubernetes.md#install-with-kustomize", "install")
@runs("docs/how-to/kubernetes.md#give-access-to-the-bucket", "secret")
def test_kustomize(machine: Machine, install: Block, secret: Block) -> None:
    machine.copy("packaging/kubernetes")
    machine.run(install.take())
    assert names(machine, "statefulsets,deployments") == WORKLOADS
    created = machine.run(secret.take({"OPTIONS": "--from-literal=AWS_ACCESS_KEY_ID=ID --from-literal=AWS_SECRET_ACCESS_KEY=KEY"}))
    read_by_pods = machine.run(f"kubectl -n buildbuildbuild get {WORKLOADS[0]} -o 'jsonpath={{..secretRef.name}}'")
    assert created == f"secret/{read_by_pods} created\n"
