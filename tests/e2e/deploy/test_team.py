"""Two operators, each with a copy of the folder, meet faults while a developer builds and calls `run`."""

# mypy: allow-untyped-decorators

import json
import os
import re
import signal
import subprocess
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from lab.loopback import is_listening
from lab.manual import printed
from lab.processes import serving
from lab.registry import running_registry
from lab.settings import CLIENTS
from lab.tasks import wait_for

from .machines import OWN_ADDRESS, Machine, Machines
from .people import FOLDER, INIT, PAGE, Builds, Calls, Shell, deploy_with, invite, serves_certificate, starts

pytestmark = [pytest.mark.tools("registry", "small-image"), pytest.mark.timeout(3600)]

RECOVER = f"{PAGE}#several-operators"
S3_PORT = 9000


class Hook(ThreadingHTTPServer):
    """Stands in for Slack."""

    def __init__(self) -> None:
        super().__init__((OWN_ADDRESS, 0), Handler)
        self.lines: list[str] = []

    def about(self, kind: str) -> list[str]:
        """The first word of each message about this kind of finding."""
        return [line.split()[1] for line in self.lines if f"({kind})" in line]


class Handler(BaseHTTPRequestHandler):
    server: Hook

    def do_POST(self) -> None:
        text = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["text"]
        print(f"The webhook gets: {text}")
        self.server.lines.append(text.splitlines()[0])
        self.send_response(200)
        self.end_headers()


@pytest.fixture
def hook(machines: Machines) -> Iterator[Hook]:
    with Hook() as hook:
        threading.Thread(target=hook.serve_forever, daemon=True).start()
        yield hook
        hook.shutdown()


class Bucket(ExitStack):
    """MinIO, whose secret key can change."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._folder = folder
        (folder / "data/bbb").mkdir(parents=True)

    def serve(self, secret: str) -> None:
        self.close()
        variables = {"MINIO_ROOT_USER": "team", "MINIO_ROOT_PASSWORD": secret, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
        command = [CLIENTS / "minio/bin/minio", "server", "--quiet", f"--address=:{S3_PORT}", self._folder / "data"]
        self.enter_context(serving(self._folder / "log", *command, env={"HOME": str(self._folder), **variables}))  # type: ignore[arg-type]
        wait_for("MinIO listens", lambda: is_listening(S3_PORT))


@contextmanager
def deploying(operator: Shell, flags: str = "") -> Iterator[subprocess.Popen[str]]:
    command = ["bash", "-c", f"exec buildbuildbuild deploy {flags} 2>&1"]
    with subprocess.Popen(command, cwd=operator.home, env=operator.environment, stdout=subprocess.PIPE, text=True, process_group=0) as it:
        try:
            yield it
        finally:
            if it.poll() is None:
                os.killpg(it.pid, signal.SIGINT)


def test_team(work: Path, machines: Machines, hook: Hook) -> None:
    # People have these lines for their own logins.
    with open("/etc/ssh/ssh_config", "a") as config:
        config.write("RequestTTY force\nRemoteCommand tmux new -A\n")
    nodes = [machines.boot(number) for number in (1, 2, 3)]
    for node in nodes:
        node.add_variable("BBB_TEST_ALERT_SPEEDUP=4")
    keys = {"AWS_ACCESS_KEY_ID": "team", "AWS_SECRET_ACCESS_KEY": "first-secret", "AWS_ENDPOINT_URL": f"http://{OWN_ADDRESS}:{S3_PORT}"}
    first, second = Shell(work / "first", keys), Shell(work / "second")
    with Bucket(work / "s3") as bucket, running_registry(work / "registry", "0.0.0.0") as registry:
        bucket.serve("first-secret")
        image = registry.push("tools:1", "-C", CLIENTS / "small-image", ".").replace("127.0.0.1", OWN_ADDRESS)
        host = image.partition("/")[0]
        flags = f"--webhook=http://{OWN_ADDRESS}:{hook.server_port}/hook --allowed_images={host} --registry_mirror={host}=http://{host}"
        first.run(f"buildbuildbuild {INIT} {flags}")
        first.run("buildbuildbuild deploy node1=0 node2=0")
        developer, builds = invite(first, work / "developer")
        calls = Calls(developer)
        add_an_external_worker(first, developer, machines.boot(4), image)
        second.run(f"cp -a {first.home}/{FOLDER} .")
        with builds.repeating(), calls.repeating():
            work_from_two_copies(first, second, nodes)
            refuse_harm(first, nodes)
            mistype_the_policy(first)
            correct_an_interrupted_deploy(first, nodes, calls)
            rotate_without_a_dead_machine(first, nodes, calls, hook)
            cure_a_dead_key(first, bucket, calls, hook)
            change_the_ca(first, second, developer, builds, nodes)
            remove_the_worker(first)
            builds.wait_for_next()
    wait_for("both faults have ended", lambda: len(hook.about("machine_missing") + hook.about("bucket_failing")) == 4, poll_s=1)
    assert [len(set(hook.about(kind))) for kind in ("machine_missing", "bucket_failing")] == [2, 2], hook.lines


def add_an_external_worker(operator: Shell, developer: Shell, worker: Machine, image: str) -> None:
    """It is the only machine with slots."""
    output = operator.run(printed("docs/how-to/external-workers.md#add-an-external-worker"))
    assert "The policy gets a rule" in output and "Install slirp4netns" in output
    settings = (operator.home / FOLDER / "cluster.env").read_text()
    secrets = re.findall(r"(?m)^(?:BBB_SECRET_KEY|BBB_REQUIRED_HEADER|BBB_WEBHOOK|AWS_SECRET_ACCESS_KEY)='(.*)'", settings)
    patterns = " ".join(f"-e '{secret}'" for secret in [*secrets, "PRIVATE KEY"])
    assert len(secrets) == 4 and worker.run(f"grep -rlF {patterns} /etc/default /etc/b* /var/lib/b* || true") == ""
    developer.run(f"cd app; buildbuildbuild run --image={image} -- test ! -e /usr/bin/dpkg")
    assert "deployed/node4" in operator.run("buildbuildbuild token list")


def work_from_two_copies(first: Shell, second: Shell, nodes: Sequence[Machine]) -> None:
    assert second.run("buildbuildbuild deploy").count("no change") == 3
    first.run(f"echo '# Tighter.' >>{FOLDER}/policy.toml; echo BBB_SLOT_WAIT=40s >>{FOLDER}/cluster.env")
    second.run(f"echo '# Other.' >>{FOLDER}/policy.toml; printf 'BBB_SLOT_WAIT=50s\\nBBB_ACTION_TIMEOUT=2h\\n' >>{FOLDER}/cluster.env")
    second.run(f"echo '# Earlier.' >{FOLDER}/policy.toml.mine")
    first.run(f"echo node3 >>{FOLDER}/machines")
    with deploying(first) as deploy:
        assert deploy.stdout and any("Plan:" in line for line in deploy.stdout)
        assert "another deploy is at work there, by first@" in second.run("buildbuildbuild deploy", 1)
        assert "The cluster answers" in deploy.stdout.read()
    assert re.search("has deploy 3 by first@.*--recover=node1", second.run("buildbuildbuild deploy", 1))
    assert "BBB_ACTION_TIMEOUT: your edit stays" in second.run(printed(RECOVER))
    kept = second.run(f"cd {FOLDER}; ls ca.key; tail -qn1 policy.toml policy.toml.mine* machines; grep SLOT_WAIT cluster.env")
    assert kept == "ca.key\n# Tighter.\n# Earlier.\n# Other.\nnode3\nBBB_SLOT_WAIT='40s'\n# Before deploy --recover: BBB_SLOT_WAIT=50s\n"
    plan = second.run("buildbuildbuild deploy --dry_run").partition("Plan:")[2]
    assert set(re.findall(r"(?m)^    (.*)", plan)) == {"BBB_ACTION_TIMEOUT is set to 2h"}
    assert "has all that" in first.run(printed(RECOVER))


def refuse_harm(operator: Shell, nodes: Sequence[Machine]) -> None:
    before = starts(nodes)
    assert "3months" in deploy_with(operator, "s/^BBB_EXPIRE_AFTER=.*/BBB_EXPIRE_AFTER=3m/", 1)
    assert "secret of admin.env" in deploy_with(operator, "/REQUIRED_HEADER/d", 1)
    assert "lacks node2" in operator.run(f"cp -a {FOLDER} a; sed -i /^node2/d a/machines; buildbuildbuild deploy --dir=a", 1)
    assert "--switch" in deploy_with(operator, "$a BBB_PORT=1235", 1)
    operator.run(f"cp -a {FOLDER} b; sed -i s/builds.example.com/node2/ b/admin.env")
    assert "--switch" in operator.run("buildbuildbuild deploy --dir=b", 1)
    plan = operator.run(f"cp {FOLDER}/admin.env b; sed -i s/30d/2w/ b/cluster.env; buildbuildbuild deploy --dir=b --dry_run")
    assert "deletes blobs and results that have not been used for 14d" in plan
    assert starts(nodes) == before


def mistype_the_policy(operator: Shell) -> None:
    operator.run("buildbuildbuild token create ci/main")
    operator.run(f"sed -i.good 's|\"ci/|\"cl/|' {FOLDER}/policy.toml")
    output = operator.run("buildbuildbuild deploy", 1)
    assert re.search(r'\d - .*"ci/.*\n +\d+ \+ .*"cl/', output) and "The token ci/main has no rule any more" in output, output
    assert "deploy --switch" in output and "no rule any more" in operator.run("buildbuildbuild deploy --dry_run")
    operator.run(f"mv {FOLDER}/policy.toml.good {FOLDER}/policy.toml")


def correct_an_interrupted_deploy(operator: Shell, nodes: Sequence[Machine], calls: Calls) -> None:
    operator.run(f"echo BBB_LISTEN=127.0.0.1 >>{FOLDER}/cluster.env")
    with deploying(operator) as deploy:
        assert deploy.stdout and any("node1: waiting until it is healthy" in line for line in deploy.stdout)
    assert "BBB_LISTEN is removed" in deploy_with(operator, "/BBB_LISTEN/d", 0)
    assert not any("BBB_LISTEN" in node.settings() for node in nodes)
    calls.wait_for_next()


def rotate_without_a_dead_machine(operator: Shell, nodes: Sequence[Machine], calls: Calls, hook: Hook) -> None:
    """The first machine dies during its restart, misses a rotation, and boots with a late address."""
    old = operator.run(f"cat {FOLDER}/admin.env; . {FOLDER}/cluster.env; echo $BBB_SECRET_KEY")
    calls.may_be_lost = True
    operator.run(f"echo BBB_ACTION_TIMEOUT=3h >>{FOLDER}/cluster.env")
    with ExitStack() as fault:
        with deploying(operator) as deploy:
            wait_for("the first machine changes", lambda: "TIMEOUT='3h'" in nodes[0].settings(), poll_s=0.02)
            fault.enter_context(nodes[0].cut_off())
            assert deploy.stdout and "with --skip=node1 if it stays away" in deploy.stdout.read()
        calls.wait_for_next()
        calls.may_be_lost = False
        wait_for("the webhook has the missing machine", lambda: hook.about("machine_missing"), poll_s=1)
        assert "has lost node1" in operator.run("buildbuildbuild status --check", 1)
        assert "--skip=node1" in operator.run("buildbuildbuild deploy", 1)
        output = operator.run(printed("docs/how-to/rotate-keys.md#rotate-keys").strip() + " --skip=node1")
        assert output.count("healthy after") == 2 + 3 * 2 and "are new" in output and "The signing key is new" in output
        warnings = re.findall(r"(?m)^Warning: .*", re.sub(r"[\d.]", "", output))
        assert len(warnings) == len(set(warnings))
        assert "has skipped node1" in operator.run("buildbuildbuild status")
        calls.may_be_lost = True
    old_key, old_secret = old.split()[-1], re.findall("BBB_TOKEN='(.*)'", old)[0]
    assert not any(secret in node.settings() for node in nodes[1:] for secret in (old_key, old_secret))

    address = f"{nodes[0].address}/24 broadcast + dev host0"
    nodes[0].run(f"ip address del {address}; systemctl restart buildbuildbuild || true")
    wait_for("the service has failed twice", lambda: int(nodes[0].service("NRestarts")) > 1)
    nodes[0].run(f"ip address add {address}")
    wait_for("the service runs", lambda: nodes[0].service("ActiveState") == "active")
    stale = f"BBB_TOKEN={old_secret} BBB_TLS_CERTIFICATE={FOLDER}/ca.pem buildbuildbuild token create admin/late --server=grpcs://node1:1234"
    assert "has replaced this secret" in operator.run(stale, 1)
    assert "node1: healthy" in operator.run("buildbuildbuild deploy")
    status = operator.run("buildbuildbuild status")
    assert "3 members" in status and re.search(r"node4\S*@deployed/node4 +worker +\d+ +\d\S+ +\w", status), status
    assert len(set(re.findall(r"(?m)(?:leader|member) .* (\d+)$", status))) == 1, status
    calls.wait_for_next()
    calls.may_be_lost = False


def cure_a_dead_key(operator: Shell, bucket: Bucket, calls: Calls, hook: Hook) -> None:
    calls.may_be_lost = True
    bucket.serve("second-secret")
    wait_for("the webhook has the failing bucket", lambda: hook.about("bucket_failing"), poll_s=1)
    assert deploy_with(operator, "s/first-secret/second-secret/", 0).count("healthy after") == 3
    calls.wait_for_next()
    calls.may_be_lost = False


def change_the_ca(first: Shell, second: Shell, developer: Shell, builds: Builds, nodes: Sequence[Machine]) -> None:
    """The second operator has no key of the new CA, and goes on all the same."""
    first.run("buildbuildbuild init --renew --new_ca")
    before = [node.run("cat /etc/buildbuildbuild/tls_cert /etc/buildbuildbuild/tls_key") for node in nodes]
    assert "The nodes keep their certificate" in first.run(f"echo '# Later.' >>{FOLDER}/policy.toml; buildbuildbuild deploy")
    assert [node.run("cat /etc/buildbuildbuild/tls_cert /etc/buildbuildbuild/tls_key") for node in nodes] == before
    invitation = first.run("buildbuildbuild token create dev/other --invitation")
    assert "bazel shutdown" in developer.run("buildbuildbuild login - --bazelrc", typed=invitation)
    builds.needs_shutdown = True
    builds.wait_for_next()
    first.run("buildbuildbuild deploy --switch")
    serves_certificate(first, nodes)
    developer.run("buildbuildbuild whoami")
    assert "lacks the CA's ca.key" in second.run(printed(RECOVER))
    assert "3 members" in second.run("buildbuildbuild status") and str(first.home) not in second.run(f"cat {FOLDER}/admin.env")
    assert second.run("buildbuildbuild deploy").count("no change") == 4


def remove_the_worker(operator: Shell) -> None:
    """The first attempt is interrupted before it has revoked the token."""
    with deploying(operator, "--remove node4") as deploy:
        assert deploy.stdout and any("node1: updated" in line for line in deploy.stdout)
    assert "deploy --remove node4" in operator.run("buildbuildbuild deploy", 1)
    assert "its token is revoked" in operator.run("buildbuildbuild deploy --remove node4")
    assert "deployed/" not in operator.run("buildbuildbuild token list")
