"""Each task is the command that the manual prints."""

# mypy: allow-untyped-decorators

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

from lab.loopback import CHECKOUT
from lab.manual import printed
from lab.processes import serving
from lab.settings import BINARY, CLIENTS
from lab.tasks import wait_for

from .machines import NAME, Machine, Machines, call
from .people import FOLDER, INIT, PAGE, Builds, Calls, Shell, deploy_with, invite, serves_certificate, starts


def test_month(work: Path, machines: Machines, operator: Shell) -> None:
    nodes = [machines.boot(number) for number in (1, 2, 3)]
    operator.run(f"buildbuildbuild {INIT}")
    operator.run("buildbuildbuild deploy node1 node2 ops@node3 --dry_run")
    traces = "getent passwd buildbuildbuild || find /etc /usr/local /var/lib -name 'buildbuildbuild*'"
    assert [node.run(traces) for node in nodes] == ["", "", ""]
    assert f"The cluster answers at grpcs://{NAME}:1234" in operator.run("buildbuildbuild deploy node1 node2 ops@node3")
    developer, builds = invite(operator, work / "bob")
    assert "3 members" in developer.run("buildbuildbuild status")

    with builds.repeating():
        nodes.append(add_a_machine(operator, machines, nodes))
        make_mistakes(operator, nodes)
        fail_after_the_checks(operator, nodes)
        change_and_interrupt(operator, nodes)
        lose_machines(operator, developer, builds, nodes)
        renew(operator, nodes)
        remove(operator, nodes)
        recover(operator, nodes)
        builds.wait_for_next()

    use_the_folders_servers(work, operator)
    operator.run(printed(f"{PAGE}#invite-and-revoke", number=4))
    (builds.workspace / "source").write_text("new")
    assert "revoked" in builds.bazel.run("build", "//...", code=34).stderr
    developer.run("buildbuildbuild logout")
    assert developer.run("cat .bazelrc; find .config -type f") == ""
    build_in_ci(work, operator, nodes)
    # The month has no earlier release to go back to; see test_upgrade_and_rollback.
    same = printed(f"{PAGE}#upgrade-or-roll-back").replace("OLD_BINARY", str(BINARY))
    assert operator.run(same).count("no change") == len(nodes)


def test_a_cluster_without_a_name_has_tls_and_private_folders(work: Path, machines: Machines, operator: Shell) -> None:
    node = machines.boot(1)
    folders = "/srv/bucket /srv/cache"
    operator.run("buildbuildbuild init --bucket=/srv/bucket --cache_dir=/srv/cache --worker_slots=2 --cache_size=2GiB")
    assert "The cluster answers at grpcs://node1:1234" in operator.run("buildbuildbuild deploy node1")
    _, builds = invite(operator, work / "bob")
    builds.run()
    assert node.run(f"stat --format=%a {folders}").split() == ["700", "700"]
    assert "no change" in operator.run("buildbuildbuild deploy")


def add_a_machine(operator: Shell, machines: Machines, nodes: Sequence[Machine]) -> Machine:
    before, new = starts(nodes), machines.boot(4)
    operator.run(printed(f"{PAGE}#add-or-remove-a-machine", number=1))
    assert "4 members" in operator.run(f". {FOLDER}/admin.env; buildbuildbuild status --server=grpcs://node4:1234")
    serves_certificate(operator, nodes)
    assert starts(nodes) == before
    return new


def make_mistakes(operator: Shell, nodes: Sequence[Machine]) -> None:
    before = starts(nodes), [node.settings() for node in nodes]
    assert re.search(r"line \d+.*did you mean", deploy_with(operator, "$a BBB_DRAIN_TIMEUOT=2m", 2))
    assert re.search(r"cluster.env, line 2\b", deploy_with(operator, "1a BBB_MEMORY=much", 1))
    assert "a check has failed" in deploy_with(operator, "s/^AWS_SECRET_ACCESS_KEY=.*/AWS_SECRET_ACCESS_KEY=wrong/", 1)
    assert "--secret_key" in deploy_with(operator, f"s/^BBB_SECRET_KEY=.*/BBB_SECRET_KEY={os.urandom(32).hex()}/", 1)
    assert "different buckets" in deploy_with(operator, "s|s3://bbb/main|s3://bbb/mian|", 1)
    operator.run(f"openssl req -x509 -key {FOLDER}/server.key -subj /CN=ours -addext subjectAltName=DNS:{NAME} -out ours.pem")
    assert "clients would refuse" in deploy_with(operator, f"s|^BBB_TLS_CERT=.*|BBB_TLS_CERT={operator.home}/ours.pem|", 1)
    assert "the same machine" in operator.run("buildbuildbuild deploy 10.9.0.1", 1)
    # Only the header of the file says for which processor it is.
    (operator.home / "other").write_bytes(b"\x7fELF" + bytes(14) + {"x86_64": b"\xb7\0", "aarch64": b"\x3e\0"}[os.uname().machine])
    assert f"node1: the machine is {os.uname().machine}, but" in operator.run("buildbuildbuild deploy --binary=other", 1)
    assert (starts(nodes), [node.settings() for node in nodes]) == before
    assert [node.run("ls /var/lib/buildbuildbuild-deploy") for node in nodes] == ["record"] * len(nodes)


def fail_after_the_checks(operator: Shell, nodes: Sequence[Machine]) -> None:
    """`doctor` cannot know that another program has a port, or that no machine has the advertised address."""
    first, others = nodes[0], nodes[1:]
    before = starts(others), first.settings()
    output = deploy_with(operator, "$a BBB_PAGES_LISTEN=0.0.0.0:22", 1)
    assert "cannot listen on 0.0.0.0:22" in output and "its node runs" in output
    output = deploy_with(operator, "$a BBB_ADVERTISE_HOST=10.9.0.77", 1)
    assert "its node runs" in output
    assert (starts(others), first.settings()) == before and starts([first])


def change_and_interrupt(operator: Shell, nodes: Sequence[Machine]) -> None:
    operator.run(f"cp {FOLDER}/policy.toml ours.toml; sed -i \"s|^BBB_POLICY=.*|BBB_POLICY=$PWD/ours.toml|\" {FOLDER}/cluster.env")
    operator.run(f"printf 'export BBB_DRAIN_TIMEOUT=\"2m\"\\r\\n' >>{FOLDER}/cluster.env; echo '# Ours.' >>ours.toml")
    command = ["buildbuildbuild", "deploy"]
    with subprocess.Popen(command, cwd=operator.home, env=operator.environment, stdout=subprocess.DEVNULL, process_group=0) as deploy:
        wait_for("the second machine changes", lambda: "2m" in nodes[1].settings(), poll_s=0.02)
        os.killpg(deploy.pid, signal.SIGINT)
    first = starts(nodes[:1])
    assert "BBB_DRAIN_TIMEOUT is set to 2m" in operator.run("buildbuildbuild deploy")
    assert starts(nodes[:1]) == first
    assert [it.service("TimeoutStopUSec") + it.run("tail -n 1 /etc/buildbuildbuild/policy") for it in nodes] == ["2min 30s# Ours."] * 4
    assert operator.run("buildbuildbuild deploy").count("no change") == 4


def lose_machines(operator: Shell, developer: Shell, builds: Builds, nodes: Sequence[Machine]) -> None:
    """Clients have only the DNS name. The first machine has the address that our commands try first."""

    def all_go_on() -> None:
        developer.run("buildbuildbuild whoami && buildbuildbuild status")
        builds.wait_for_next()

    def wait_for_all() -> None:
        wait_for("all nodes are members", lambda: "4 members" in developer.run("buildbuildbuild status"), poll_s=1)

    with nodes[0].cut_off():
        output = operator.run("buildbuildbuild deploy", 1)
        assert "node1: ssh: connect" in output and "nothing was changed" in output
        all_go_on()
    wait_for_all()
    nodes[0].run("systemctl kill --signal=STOP buildbuildbuild")
    all_go_on()
    nodes[0].run("systemctl kill --signal=KILL buildbuildbuild; systemctl stop buildbuildbuild")
    all_go_on()
    assert "node1: start\n" in operator.run("buildbuildbuild deploy")


def renew(operator: Shell, nodes: Sequence[Machine]) -> None:
    """The folder gets a certificate that is 700 days old."""
    before = starts(nodes)
    request = f"openssl req -new -key server.key -subj /CN=old -addext subjectAltName=DNS:{NAME},DNS:localhost"
    request += "".join(f",DNS:{node.name}" for node in nodes)
    operator.run(f"cd {FOLDER}; {request} | openssl x509 -req -CA ca.pem -CAkey ca.key -days 30 -copy_extensions copy -out server.pem")
    assert "The nodes get a new certificate" in operator.run("buildbuildbuild deploy")
    operator.run(f"openssl x509 -in {FOLDER}/server.pem -noout -checkend {700 * 86400}")
    serves_certificate(operator, nodes)
    assert starts(nodes) == before


def remove(operator: Shell, nodes: list[Machine]) -> None:
    removed = nodes.pop(1)
    assert "rotate the cluster key" in operator.run(printed(f"{PAGE}#add-or-remove-a-machine", number=2))
    assert removed.service("LoadState") == "not-found"
    settings = (operator.home / FOLDER / "cluster.env").read_text()
    secrets = [*re.findall(r"(?m)^(?:BBB_SECRET_KEY|BBB_REQUIRED_HEADER|AWS_SECRET_ACCESS_KEY)='(.*)'", settings), "PRIVATE KEY"]
    patterns = " ".join(f"-e '{secret}'" for secret in secrets)
    assert len(secrets) == 4 and removed.run(f"grep -rlF {patterns} /etc/default /etc/b* /var/lib/b* /var/log /tmp || true") == ""
    assert "3 members" in operator.run("buildbuildbuild status")


def recover(operator: Shell, nodes: Sequence[Machine]) -> None:
    before = starts(nodes)
    shutil.rmtree(operator.home / FOLDER)
    assert "--recover" in operator.run("buildbuildbuild deploy", 1)
    assert "Clients need nothing new until" in operator.run(printed(f"{PAGE}#several-operators"))
    assert operator.run("buildbuildbuild deploy").count("no change") == 3
    operator.run(f"buildbuildbuild token create metrics/prometheus >{FOLDER}/metrics.token")
    assert starts(nodes) == before
    operator.run(f"cp -a {FOLDER} b; rm b/deploys.json")
    operator.run("echo '# Mine.' >mine.toml; sed -i \"/^BBB_POLICY=/s|=.*|=$PWD/mine.toml|\" b/cluster.env")
    assert f"Yours is in {operator.home}/mine.toml." in operator.run("buildbuildbuild deploy --dir=b --recover=node1")
    assert operator.run("cat mine.toml; tail -n 1 b/policy.toml") == "# Mine.\n# Ours.\n"


def use_the_folders_servers(work: Path, operator: Shell) -> None:
    """Their files load unchanged. The balancers listen on this machine."""
    folder, programs = operator.home / FOLDER, CLIENTS / "proxies/programs"
    status = f". {FOLDER}/admin.env; buildbuildbuild status --server=grpcs://localhost:1234 || true"
    nginx = ["-p", str(folder), "-e", "stderr", "-g", "daemon off; master_process off; pid nginx.pid;", "-c", f"{folder}/nginx.conf"]
    # nginx keeps its temporary files there.
    call("sh", "-c", "mount -t tmpfs none /var/lib && mkdir /var/lib/nginx")
    for balancer in ([f"{programs}/haproxy", "-f", f"{folder}/haproxy.cfg"], [f"{programs}/nginx", *nginx]):
        with serving(work / "balancer.log", *balancer):
            wait_for(f"{balancer[0]} serves", lambda: "3 members" in operator.run(status), timeout_s=60)
    flags = [f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={work}/samples", "--web.listen-address=127.0.0.1:9090"]
    with serving(work / "prometheus.log", CLIENTS / "prometheus/usr/bin/prometheus", *flags):
        query = "curl -s 127.0.0.1:9090/api/v1/query --data-urlencode 'query=up == 1' || true"
        wait_for("all nodes are scraped", lambda: set(re.findall(r"node\d", operator.run(query))) == {"node1", "node3", "node4"}, poll_s=5)


def build_in_ci(work: Path, operator: Shell, nodes: Sequence[Machine]) -> None:
    """The job's invitation is from before the change to a new CA, and works after it."""
    operator.run("buildbuildbuild init --renew --new_ca")
    invitation = operator.run("buildbuildbuild token create ci/main --invitation")
    job = Shell(work / "job", {"CI": "true", "BUILDKITE_JOB_ID": "7", "INVITATION": invitation})
    builds = Builds(job)
    job.run("cd workspace\n" + printed(f"{PAGE}#invite-and-revoke", number=3))
    assert not re.search("bbb_|fully_async", (builds.workspace / ".bazelrc").read_text())
    builds.run()
    builds.bazel.close()
    operator.run("buildbuildbuild deploy --switch")
    serves_certificate(operator, nodes)
    builds.run()


def test_a_machine_with_the_package(machines: Machines) -> None:
    """The operator works on the machine itself, where its own name is 127.0.1.1."""
    node = machines.boot(1)
    make = '. "$0/scripts/lib.sh"; . "$0/packaging/lib.sh"; make_deb "$(dpkg --print-architecture)" "$1" "$0/LICENSE" "$2"'
    call("env", "BBB_COMPRESSION=1", "bash", "-ec", make, CHECKOUT, BINARY, node.root / "package.deb")
    node.run("PATH=$PATH:/sbin:/bin dpkg --install --force-depends /package.deb; cd; buildbuildbuild init --tls_names=node1")
    output = node.run("cd; buildbuildbuild deploy --here")
    assert "the Debian package keeps version" in output and "node1 is 127.0.1.1 on this machine" in output, output
    assert node.run(f"readlink /proc/{node.service('MainPID')}/exe; ls /usr/local/bin") == "/usr/bin/buildbuildbuild"
    node.run(f"cd; echo {node.address} node1 >/etc/hosts; buildbuildbuild token create dev/me --invitation | buildbuildbuild login -")
    # A single node starts without an address too, but on loopback.
    address = f"{node.address}/24 dev host0"
    node.run(f"ip address del {address}; systemctl restart buildbuildbuild; ip address add {address}")
    wait_for("the node listens on the late address", lambda: f"{node.address}:1234" in node.run("ss -Htln"))


def test_a_machine_with_slots_gets_slirp4netns(machines: Machines, operator: Shell) -> None:
    """The machines have no network, so their archive is a folder with a stand-in for the package. Only the third has no archive."""
    archive = """cd /srv; mkdir -p files/DEBIAN; install -D /bin/false files/usr/bin/slirp4netns
        printf 'Package: slirp4netns\\nVersion: 1\\nArchitecture: all\\n' | tee Packages >files/DEBIAN/control
        dpkg-deb --build files a.deb
        printf 'Filename: ./a.deb\\nSize: %s\\nSHA256: %.64s\\n' $(stat -c %s a.deb) "$(sha256sum a.deb)" >>Packages
        echo 'deb [trusted=yes] file:/srv ./' >/etc/apt/sources.list"""
    nodes = [machines.boot(number) for number in (1, 2, 3)]
    for node in nodes:
        node.run("dpkg --purge slirp4netns; rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*")
    for node in nodes[:2]:
        node.run(archive)
    operator.run(f"buildbuildbuild {INIT}")
    output = operator.run("buildbuildbuild deploy node1 node2=0 node3")
    assert "node1: installed slirp4netns" in output and "node3: cannot install slirp4netns: E: " in output, output
    assert [(node.root / "usr/bin/slirp4netns").exists() for node in nodes] == [True, False, False]


@pytest.mark.upgrade
def test_upgrade_and_rollback(work: Path, machines: Machines, operator: Shell) -> None:
    nodes = [machines.boot(number) for number in (1, 2, 3)]
    call("mount", "-t", "tmpfs", "none", "/opt")
    old = Path(shutil.copy(os.environ["BBB_OLD_BINARY"], "/opt/buildbuildbuild"))
    operator.run(f"{old} {INIT},node1,node2,node3")
    operator.run(f"{old} deploy node1=0 node2 node3")
    developer, builds = invite(operator, work / "bob")
    old_calls, new_calls = Calls(developer, str(old), "old"), Calls(developer)
    refused = operator.run(f"buildbuildbuild deploy --binary={os.environ['BBB_REFUSED_BINARY']}", 1)
    assert "is older than the last release" in refused
    versions = [call(binary, "--version").split()[1] for binary in (old, BINARY)]

    def runs(version: str) -> bool:
        programs = [node.run(f"/proc/{node.service('MainPID')}/exe --version").split()[1] for node in nodes]
        return programs == [version] * 3 and "SLOTS=0" in nodes[0].settings() and "3 members" in operator.run("buildbuildbuild status")

    with builds.repeating(), old_calls.repeating():
        assert "BBB_" not in operator.run("buildbuildbuild deploy") and runs(versions[1])
        new_calls.run()
        operator.run(printed(f"{PAGE}#upgrade-or-roll-back").replace("OLD_BINARY", str(old)))
        assert runs(versions[0])
        new_calls.run()
        operator.run("buildbuildbuild deploy")
        assert runs(versions[1])
        builds.wait_for_next()
        old_calls.wait_for_next()
