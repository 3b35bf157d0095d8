"""External workers, and scaling them."""

import uuid

import pytest

from lab.manual import Block
from lab.reference.deployment import Deployment
from lab.shell import commands
from lab.tasks import wait_for

from .claims import release, runs
from .job import Failed
from .machine import Machine
from .output import command_and_sample, find, shows

pytestmark = [release, pytest.mark.usefixtures("site")]


@runs("docs/how-to/external-workers.md#by-hand", "rule", "attach")
@runs("docs/how-to/external-workers.md#what-a-worker-can-do", "withdraw")
def test_external_worker(machine: Machine, site: Deployment, rule: Block, attach: Block, withdraw: Block) -> None:
    site.stop(site.external)
    assert rule.take() in (site.folder / "policy.toml").read_text()
    create, work = commands(attach.take())
    machine.run(f"cp {site.folder}/ca.pem .")
    token = find(r"bbb_\S+", machine.run(create))
    worker = machine.start(f"unset BBB_SERVER BBB_TLS_CERTIFICATE; {work.replace('…', token).replace(':1234', '')}")
    build = "bazel clean && bazel build //:table --remote_default_exec_properties=bbb-workers=external"
    assert "1 remote." in machine.run(build) and "1 remote cache hit" in machine.run(build)
    machine.repeat("buildbuildbuild distrust --identity=worker/office", until="hits: 1")
    site.logged('Action ended.*@worker/office"')
    machine.run(withdraw.take())
    with pytest.raises(Failed, match="revoked"):
        worker.wait()
    assert "worker/office" in machine.run("buildbuildbuild distrust")


@runs("docs/how-to/external-workers.md#keep-pull-requests-away-from-your-keys", "rules")
@runs("docs/how-to/external-workers.md#as-a-service", "settings")
def test_pull_requests(machine: Machine, site: Deployment, rules: Block, settings: Block) -> None:
    site.stop(site.external)
    machine.append(str(site.folder / "policy.toml"), rules.take())
    wait_for("the nodes have the rules", lambda: all("Loaded the changed policy" in node.log() for node in site.nodes))
    printed_place = {"/etc/buildbuildbuild/ca.pem": f"{site.folder}/ca.pem", "example.com:1234": "example.com"}
    for name in ("worker", "untrusted-worker"):
        machine.append(f"{name}.env", settings.take({"…": site.new_token(f"{name}/1"), **printed_place}))
        # As the systemd unit starts it.
        machine.start(f"unset BBB_SERVER && set -a && . ./{name}.env && BBB_CACHE_DIR=~/{name} buildbuildbuild $BBB_COMMAND")
    for client, worker in (("fork/1", "untrusted-worker/1"), ("ci/main", "worker/1")):
        invocation = uuid.uuid4()
        machine.run(f"sed -Ei 's/=bbb_[0-9a-f]+/={site.new_token(client)}/' .bazelrc")
        machine.build(f"--invocation_id={invocation} --remote_default_exec_properties=bbb-workers=external")
        assert site.logged(f'Action ended.*{invocation}.* worker="[^"]*@(.*?)"')[1] == worker


@runs("docs/how-to/macos.md", "attach", "platform")
def test_portable_worker(machine: Machine, site: Deployment, attach: Block, platform: Block) -> None:
    """The worker runs on Linux, and offers the properties of a Mac."""
    self_test, work = commands(attach.take({"…": site.new_token("worker/mac")}))
    machine.run(self_test)
    machine.start(f"{work.strip()} --platform=OSFamily=macos --platform=Arch=arm64")
    machine.append("MODULE.bazel", 'bazel_dep(name = "platforms", version = "1.0.0")\n')
    machine.append("BUILD.bazel", platform.take())
    assert "1 remote." in machine.build("--extra_execution_platforms=//:mac")


@runs("docs/how-to/autoscale.md", "console")
def test_scale_signal(machine: Machine, site: Deployment, console: Block) -> None:
    site.add_node(4, "--pool=gpu", "--drain_timeout=1s")
    machine.append("many/BUILD", '[genrule(name = str(n), outs = ["%d.out" % n], cmd = "sleep infinity") for n in range(44)]')
    machine.spawn("bazel build --jobs=200 --remote_default_exec_properties=Pool=gpu //many:all")
    # The desired slots depend on the estimates.
    command, sample = command_and_sample(console.take({"6": "…", "worker-1": "node-5"}))
    machine.repeat(command, until='"queued":40,"running":4')
    assert shows(machine.run(command), sample)


@runs("docs/how-to/ec2.md#the-autoscaler", "steps")
def test_ec2_autoscaler(machine: Machine, steps: Block) -> None:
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
    *prepare, scale = commands(steps.take())
    token = find(r"bbb_\S+", machine.run("".join(prepare)))
    # Actions wait only for a pool that somebody has asked about.
    machine.curl("/api/v1/scale?pool=spot", "--fail", token=token)
    scaler = machine.spawn(scale.replace("…", token))
    machine.spawn("bazel build --remote_default_exec_properties=Pool=spot //:table")
    scaler.expect("Set the desired capacity to 1")
    assert "AZRebalance" in machine.run("aws autoscaling describe-auto-scaling-groups")
