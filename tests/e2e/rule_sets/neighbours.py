"""neighbours.py PORT FILE WORKER...: keeps an action running on each worker while FILE exists, and prints the worker of each."""

import asyncio
import sys
import time
import uuid
from pathlib import Path

from lab.actions import Action
from lab.client import Client

MAX_SECONDS = 3600
# It leaves files at paths that Bazel's actions use.
SCRIPT = "PATH=/usr/bin:/bin; mkdir bazel-out external && tee bazel-out/k8-fastbuild /tmp/left <input >output && sleep 1"


async def occupy(client: Client, flag: Path, worker: str) -> None:
    deadline = time.monotonic() + MAX_SECONDS
    while await asyncio.to_thread(flag.exists) and time.monotonic() < deadline:
        await client.build(Action(SCRIPT, {"input": uuid.uuid4().bytes}, ["output"], {"worker-name": worker}))
        print(worker, flush=True)


async def main(port: str, flag: str, *workers: str) -> None:
    client = Client(int(port))
    await asyncio.gather(*(occupy(client, Path(flag), worker) for worker in workers))
    await client.close()


asyncio.run(main(*sys.argv[1:]))
