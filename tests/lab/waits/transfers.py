"""The round trips of a blob of 4 MB over a long link: behind the proxies that we ship, and beside many idle connections."""

import os
import time
from contextlib import ExitStack
from statistics import median

from ..link import link
from ..loopback import HOST, free_port
from ..processes import run
from ..reference.servers import Servers
from ..runner import Run
from .site import Site, new_site, releases

# So long that the processors' time does not count.
ROUND_TRIP_MS = 200
BLOB_BYTES = 4_000_000
IDLE_CONNECTIONS = 200
ROUNDS = 3


async def measure(experiment: Run) -> None:
    for release in await releases(experiment):
        async with new_site(experiment, release) as site:
            await count_round_trips(experiment, site, "an idle node", site.front.port)
            folder = site.cluster.folder / "proxies"
            await run(release.binary, "init", f"--dir={folder}", f"--tls_names={HOST}", f"--listen={HOST}", env={"HOME": str(folder)})
            for proxy in ("haproxy", "nginx"):
                with ExitStack() as cleanup:
                    servers, port = Servers(folder, cleanup), free_port()
                    servers.balancer(proxy, port, [site.front.port], release.source, nodes_have_tls=False)
                    await count_round_trips(experiment, site, f"behind {proxy}", port, (folder / "ca.pem").read_bytes())
            for _ in range(IDLE_CONNECTIONS):
                await site.client().write(os.urandom(200_000))
            await count_round_trips(experiment, site, f"beside {IDLE_CONNECTIONS} connections that have uploaded before", site.front.port)


async def count_round_trips(experiment: Run, site: Site, case: str, port: int, ca: bytes | None = None) -> None:
    async with link(port, ROUND_TRIP_MS) as far_port:
        client = site.client(far_port, ca)
        await client.write(os.urandom(100))
        uploads, downloads = [], []
        for _ in range(experiment.scaled(ROUNDS)):
            data, began = os.urandom(BLOB_BYTES), time.monotonic()
            digest = await client.write(data)
            uploads.append((uploaded := time.monotonic()) - began)
            await client.read(digest)
            downloads.append(time.monotonic() - uploaded)
        await client.close()
    upload, download = (median(times) * 1000 / ROUND_TRIP_MS for times in (uploads, downloads))
    experiment.report(f"an upload of 4 MB, {case}, {site.title}", f"{upload:.0f} round trips", f"a download takes {download:.0f}")
