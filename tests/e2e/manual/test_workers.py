"""External workers, and scaling them."""

import uuid

import pytest
from lab.manual import Block
from lab.shell import commands

from .claims import runs, slow
from .job import Failed, Job
from .machine import ADMIN, EXECUTOR, Machine
from .output import command_and_sample, find, shows

pytestmark = slow
SERVER = "grpcs://build.example.com"
REMOTE = f"--remote_executor={SERVER} --tls_certificate=server.pem"


def start_cluster(machine: Machine, tls: str) -> Job:
    """A node without slots. Its folder leaves the default one to a worker."""
    node = machine.node_with_policy(tls, '--port=443 --cache_dir="$HOME/node"', slots=0)
    machine.environment["BBB_SERVER"] = SERVER
    return node


@runs("docs/how-to/external-workers.md#add-an-external-worker", "rule", "attach")
@runs("docs/how-to/external-workers.md#what-a-worker-can-do", "withdraw")
def test_external_worker(machine: Machine, tls: str, rule: Block, attach: Block, withdraw: Block) -> None:
    node = start_cluster(machine, tls)
    assert rule.take() in machine.read("policy.toml")
    create, work = commands(attach.take())
    worker = machine.start(work.replace("…", find(r"bbb_\S+", machine.run(create))))
    assert "1 remote." in machine.build(REMOTE, f"--remote_header={ADMIN}")
    node.expect('Action ended.*@worker/office"')
    machine.run(withdraw.take())
    with pytest.raises(Failed, match="revoked"):
        worker.wait()
    assert "worker/office" in machine.run("buildbuildbuild distrust")


@runs("docs/how-to/external-workers.md#keep-pull-requests-away-from-your-keys", "rules")
@runs("docs/how-to/external-workers.md#as-a-service", "settings")
def test_pull_requests(machine: Machine, tls: str, rules: Block, settings: Block) -> None:
    machine.run("buildbuildbuild init && cp buildbuildbuild-cluster/policy.toml .")
    machine.append("policy.toml", rules.take())
    node = start_cluster(machine, tls)
    for name in ("worker", "untrusted-worker"):
        machine.append(f"{name}.env", settings.take({"…": machine.token(f"{name}/1")}))
        # As the systemd unit starts it.
        machine.start(f"unset BBB_SERVER && set -a && . ./{name}.env && BBB_CACHE_DIR=~/{name} buildbuildbuild $BBB_COMMAND")
    for client, worker in (("fork/1", "untrusted-worker/1"), ("ci/main", "worker/1")):
        invocation = uuid.uuid4()
        machine.build(REMOTE, f"--remote_header=x-build-key={machine.token(client)} --invocation_id={invocation}")
        assert node.expect(f'Action ended.*{invocation}.* worker="[^"]*@(.*?)"')[1] == worker


@runs("docs/how-to/macos.md", "attach", "platform")
def test_portable_worker(machine: Machine, tls: str, attach: Block, platform: Block) -> None:
    """The worker runs on Linux, and offers the properties of a Mac."""
    start_cluster(machine, tls)
    self_test, work = commands(attach.take({"…": machine.token("worker/mac")}))
    machine.run(self_test)
    machine.start(f"{work.strip()} --platform=OSFamily=macos --platform=Arch=arm64")
    machine.append("MODULE.bazel", 'bazel_dep(name = "platforms", version = "1.0.0")\n')
    machine.append("BUILD.bazel", platform.take())
    assert "1 remote." in machine.build(REMOTE, f"--remote_header={ADMIN} --extra_execution_platforms=//:mac")


@runs("docs/how-to/autoscale.md", "console")
def test_scale_signal(machine: Machine, console: Block) -> None:
    machine.node("--node_name=worker-1 --pool=gpu --drain_timeout=1s", slots=4)
    machine.append("many/BUILD", '[genrule(name = str(n), outs = ["%d.out" % n], cmd = "sleep infinity") for n in range(104)]')
    machine.spawn(f"bazel build {EXECUTOR} --jobs=200 --remote_default_exec_properties=Pool=gpu //many:all")
    # The desired slots depend on the estimates.
    command, sample = command_and_sample(console.take({"14": "…"}))
    machine.repeat(command, until='"queued":100,"running":4')
    assert shows(machine.run(command), sample)


@runs("docs/how-to/ec2.md#the-autoscaler", "steps")
def test_ec2_autoscaler(machine: Machine, tls: str, steps: Block) -> None:
    """moto stands in for AWS."""
    machine.add_tools("moto/bin", "aws/bin")
    machine.environment |= {"AWS_ENDPOINT_URL": "http://127.0.0.1:5000", "AWS_DEFAULT_REGION": "eu-central-1"}
    machine.environment |= dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "made-up")
    machine.spawn("moto_server --host=127.0.0.1 --port=5000").expect("Running on")
    machine.run(
        "aws autoscaling create-launch-configuration --launch-configuration-name worker --image-id ami-12c6146b --instance-type c5.large\n"
        "aws autoscaling create-auto-scaling-group --auto-scaling-group-name build-workers --launch-configuration-name worker"
        " --min-size 0 --max-size 2 --availability-zones eu-central-1a"
    )
    start_cluster(machine, tls)
    *prepare, scale = commands(steps.take())
    token = find(r"bbb_\S+", machine.run("".join(prepare)))
    # Actions wait only for a pool that somebody has asked about.
    machine.run(f"curl -sS --fail --oauth2-bearer {token} 'https://build.example.com/api/v1/scale?pool=spot'")
    scaler = machine.spawn(scale.replace("…", token))
    machine.spawn(f"bazel build {REMOTE} --remote_header={ADMIN} --remote_default_exec_properties=Pool=spot //:table")
    scaler.expect("Set the desired capacity to 1")
    assert "AZRebalance" in machine.run("aws autoscaling describe-auto-scaling-groups")
