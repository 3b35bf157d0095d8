"""Ten actions of 1 s behind another user's flood."""

import asyncio
import hashlib
import secrets
import time

from ..actions import Action
from ..runner import Run
from ..slow_cluster import new_cluster
from .background import keeping_busy

SLOTS = (0, 4, 4)
COUNT = 10
OPEN_ACTIONS = 200
# The number of builds, and their priority.
FLOODS = {"many builds": (100, 0), "a higher priority": (1, -100)}


async def measure(run: Run) -> None:
    tokens = {name: f"bbb_{secrets.token_hex(20)}" for name in ["flood", "other"]}
    hashes = [f'{name} = "{hashlib.sha256(token.encode()).hexdigest()}"' for name, token in tokens.items()]
    policy = run.setup.folder / "policy.toml"
    policy.parent.mkdir(parents=True)
    policy.write_text("\n".join(["[tokens]", *hashes, "[[rule]]", "anyone = true", 'rights = ["execute", "pages"]']))
    for case, (builds, priority) in FLOODS.items():
        async with new_cluster(run.setup, str(builds), f"--policy={policy}") as cluster:
            front, *_ = await cluster.add_nodes(*SLOTS)
            flood = [cluster.client(front, tokens["flood"], priority) for _ in range(builds)]
            async with keeping_busy(flood, OPEN_ACTIONS // builds, {}):
                began = time.time()
                await asyncio.gather(*map(cluster.client(front, tokens["other"]).build, [Action(f"sleep 1 # {n}") for n in range(COUNT)]))
                took = time.time() - began
            run.report(f"behind {case}", f"done after {took:.1f} s", f"{OPEN_ACTIONS} open actions of the flood, {sum(SLOTS)} slots")
