"""Tries packaging/aws/bbb-autoscale with a real node and real workers, moto as AWS, and a stand-in for the metadata service.

`scripts/test autoscale` runs it with moto's Python. Everything listens on the loopback.
"""

import hashlib
import logging
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import boto3
from moto.server import ThreadedMotoServer

SCRIPT = [sys.executable, str(Path(__file__).parents[2] / "packaging/aws/bbb-autoscale")]
BINARY = os.environ["BBB_BINARY"]
STOPWATCH = str(Path(os.environ.get("BBB_TRIAL", Path(BINARY).parent), "stopwatch"))
POLICY = f"""
[tokens]
worker = "{hashlib.sha256(b"bbb_for-workers").hexdigest()}"
scaler = "{hashlib.sha256(b"bbb_for-the-scaler").hexdigest()}"
[[rule]]
token = "worker"
rights = ["work"]
[[rule]]
token = "scaler"
rights = ["metrics"]
[[rule]]
anyone = true
rights = ["execute"]
"""


class Processes(ExitStack):
    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))

    def start(self, name: str, *command: str, token: str = "") -> subprocess.Popen[bytes]:
        with open(self.folder / f"{name}.log", "w") as log:
            process = subprocess.Popen(command, env=os.environ | {"BBB_TOKEN": token}, stdout=log, stderr=log)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def expect(self, what: str, is_met: Callable[[], object]) -> None:
        deadline = time.monotonic() + 120
        while not is_met():
            if time.monotonic() > deadline:
                logs = "".join(f"\n{file.name}:\n{file.read_text()[-1500:]}" for file in self.folder.glob("*.log"))
                sys.exit(f"NOT OK: {what}{logs}")
            time.sleep(0.2)
        print(f"ok: {what}", flush=True)


class Metadata(BaseHTTPRequestHandler):
    """IMDSv2. The notice comes after these other answers."""

    before_notice = [404, 500, 404]

    def do_PUT(self) -> None:
        is_valid = self.path == "/latest/api/token" and "X-aws-ec2-metadata-token-ttl-seconds" in self.headers
        self.answer(200 if is_valid else 400, b"session")

    def do_GET(self) -> None:
        if self.headers["X-aws-ec2-metadata-token"] != "session":
            self.answer(401, b"")
        elif self.path == "/latest/meta-data/spot/instance-action":
            self.answer(self.before_notice.pop() if self.before_notice else 200, b'{"action": "terminate"}')
        else:
            self.answer(200 if self.path == "/latest/meta-data/instance-id" else 404, b"i-0123")

    def answer(self, status: int, body: bytes) -> None:
        self.send_response_only(status)
        self.end_headers()
        self.wfile.write(body)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def try_metadata(run: Processes) -> None:
    server = HTTPServer(("127.0.0.1", 0), Metadata)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    flag = f"--metadata=http://127.0.0.1:{server.server_port}"
    run.start("id", *SCRIPT, "instance-id", flag)
    run.expect("an instance learns its id", lambda: run.log("id") == "i-0123\n")
    waiting = run.start("notice", *SCRIPT, "wait-for-notice", flag, "--interval=0.1")
    run.expect("only a notice ends the wait", lambda: waiting.poll() == 0 and not Metadata.before_notice)


def create_group() -> Callable[[], list[str]]:
    """Starts moto with a group of one instance, and returns a function that lists the group's instances."""
    port = free_port()
    os.environ.clear()
    os.environ.update(AWS_ACCESS_KEY_ID="made-up", AWS_SECRET_ACCESS_KEY="made-up", AWS_DEFAULT_REGION="us-east-1")
    os.environ.update(AWS_ENDPOINT_URL=f"http://127.0.0.1:{port}", AWS_EC2_METADATA_DISABLED="true")
    os.environ.update(AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull)
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    ThreadedMotoServer("127.0.0.1", port, verbose=False).start()
    aws = boto3.client("autoscaling")
    aws.create_launch_configuration(LaunchConfigurationName="l", ImageId="ami-12c6146b", InstanceType="c5.large")
    aws.create_auto_scaling_group(
        AutoScalingGroupName="g", LaunchConfigurationName="l", MinSize=0, MaxSize=2, DesiredCapacity=1, AvailabilityZones=["us-east-1a"]
    )
    return lambda: sorted(it["InstanceId"] for it in aws.describe_auto_scaling_groups()["AutoScalingGroups"][0]["Instances"])


def try_scaling(run: Processes) -> None:
    instances = create_group()
    port = free_port()
    server = f"--server=grpc://127.0.0.1:{port}"
    scaling = [f"--server=http://127.0.0.1:{port}", "--group=g", "--pool=spot", "--slots=1", "--interval=0.5", "--scale_in_after=2"]
    run.start("scaler", *SCRIPT, "scale", *scaling, token="bbb_for-the-scaler")
    run.expect("without a node, the group keeps its size", lambda: run.log("scaler").count("keeps its size") > 6 and instances())
    (run.folder / "policy").write_text(POLICY)
    flags = ["--listen=127.0.0.1", "--bind_host=127.0.0.1", "--advertise_host=127.0.0.1", "--autojoin_udp=false", f"--port={port}"]
    run.start("node", BINARY, *flags, f"--policy={run.folder}/policy", f"--cache_dir={run.folder}/node", "--slot_wait=100ms")
    run.expect("an instance without a worker is removed", lambda: not instances())

    # An action ends when its worker's folder has the file `.finish`. Without a sandbox, it runs below that folder.
    script = 'until [ -e "${PWD%/actions/*}/.finish" ]; do sleep 0.2; done'
    flags = [server, "--property=Pool=spot", "--patience_s=600", "--", "sh", "-c", 'touch "${PWD%/actions/*}/.busy"; ' + script]
    actions = [run.start(name, STOPWATCH, "run", *flags, name) for name in "abc"]
    run.expect("three actions wake the group, up to its maximum", lambda: len(instances()) == 2)
    busy, dead = instances()

    def start_worker(name: str) -> None:
        flags = [server, f"--node_name={name}", f"--cache_dir={run.folder / name}", "--pool=spot", "--worker_slots=1", "--sandbox=none"]
        run.start(name, BINARY, "worker", *flags, "--preemptible", token="bbb_for-workers")

    start_worker(busy)
    run.expect("a worker gets an action", (run.folder / busy / ".busy").exists)
    impatient = run.start("impatient", *SCRIPT, "scale", *scaling, "--replace_after=5", token="bbb_for-the-scaler")
    run.expect("an instance without a worker is replaced", lambda: dead in run.log("impatient") and len(set(instances()) - {dead}) == 2)
    impatient.kill()
    (idle,) = set(instances()) - {busy}
    start_worker(idle)
    run.expect("both workers get an action", lambda: len(list(run.folder.glob("*/.busy"))) == 2)
    (run.folder / idle / ".finish").touch()
    run.expect("the idle instance is removed, and the busy one stays", lambda: instances() == [busy])
    (run.folder / busy / ".finish").touch()
    run.expect("the group returns to zero", lambda: not instances() and all(action.poll() is not None for action in actions))
    run.expect("all actions have succeeded", lambda: all("status=0 exit=0" in run.log(name) for name in "abc"))


with Processes() as processes:
    try_metadata(processes)
    try_scaling(processes)
