"""Starting on a bucket, checking it and upgrading it."""

import shlex

from lab.loopback import CHECKOUT
from lab.manual import Block

from .claims import release, runs
from .machine import EXECUTOR, Machine
from .output import find, shows

pytestmark = release
SETTINGS = "/etc/default/buildbuildbuild"


@runs("docs/start/bucket.md", "node", "permissions")
@runs("docs/how-to/check-a-bucket.md", "check")
def test_s3(machine: Machine, s3: str, node: Block, permissions: Block, check: Block) -> None:
    """MinIO issues keys that have only the printed permissions."""
    machine.append("policy", f'{{"Version": "2012-10-17", "Statement": [{permissions.take({"NAME": "builds", "PREFIX": "main"})}]}}')
    sts = s3.replace(":s3", ":sts")
    role = machine.run(f"{sts} -d Action=AssumeRole -d Version=2011-06-15 --data-urlencode Policy@policy $AWS_ENDPOINT_URL/")
    key, secret, token = (find(f"<{name}>(.*?)<", role) for name in ("AccessKeyId", "SecretAccessKey", "SessionToken"))
    keys = {"AWS_ACCESS_KEY_ID": key, "AWS_SECRET_ACCESS_KEY": secret}
    machine.environment["AWS_SESSION_TOKEN"] = token
    started = machine.start(node.take({f"{name}=...": f"{name}={value}" for name, value in keys.items()}))
    assert "1 remote." in machine.build("--config=remote")
    assert "WARN" not in started.output
    machine.environment |= keys
    assert shows(machine.run(check.take()), "The index lists … Nothing is damaged.")


@runs("docs/how-to/folder-as-bucket.md", "node")
def test_folder(machine: Machine, node: Block) -> None:
    machine.replace_folder("/mnt")
    machine.run("mkdir /mnt/builds")
    machine.start(node.take()).expect("Starting a new bucket")
    machine.run("ls /mnt/builds/v1/meta/id")


@runs("docs/how-to/check-a-machine.md", "doctor", "finding")
def test_doctor(machine: Machine, doctor: Block, finding: Block) -> None:
    machine.replace_folder("/etc/default")
    machine.append(SETTINGS, f"BBB_BUCKET={machine.home}/bucket\nBBB_LISTEN=127.0.0.1\nBBB_WORKER_SLOTS=1\n")
    machine.environment["BBB_CACHE_DIR"] = f"{machine.home}/cache"
    assert shows(machine.run(doctor.take()), finding.take())


@runs("docs/how-to/upgrade-older.md", "exec_root", "upgrade")
def test_released_bucket(machine: Machine, exec_root: Block, upgrade: Block) -> None:
    machine.replace_folder("/etc/default")
    machine.append(SETTINGS, f"BBB_BUCKET={machine.home}/bucket\nBBB_CACHE_DIR={machine.home}/cache\n")
    machine.run(f"mkdir ~/bucket && tar -C ~/bucket -xf {shlex.quote(str(CHECKOUT))}/tests/released/bucket-1.tar.zst")
    machine.node(f"--config={SETTINGS}", exec_root.take()).expect("Upgrading the bucket from format 1")
    assert "format 2" in machine.run(upgrade.take())
    machine.append("BUILD.bazel", 'genrule(name = "where", outs = ["out"], cmd = "pwd | tee $@")')
    assert "\n/bbb-exec-root\n" in machine.build(EXECUTOR, "//:where")
