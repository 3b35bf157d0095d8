"""The permission `internet`. The test's network has no way out, and its "public" servers are the test's own."""

import asyncio
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.loopback import HOST
from lab.network import LAN, LOOPBACK, Host, Network
from lab.processes import run
from lab.runners import COLD_START, Checkout
from lab.settings import BINARY
from lab.tasks import wait_until

pytestmark = [pytest.mark.release, pytest.mark.tap]

PORT = 8080
PUBLIC = ["11.0.0.9", "2a00::9", "::ffff:11.0.0.9", "64:ff9b::11.0.0.9", "2002:b00:9::9", "public.example"]
PRIVATE = ["10.0.0.9", "fd55::9", "::ffff:10.0.0.9", "64:ff9b::10.0.0.9", "2002:a00:9::9", "private.example"]
OWN_HOST = ["11.0.0.1", "2a00::1", "64:ff9b::11.0.0.1", "2002:b00:1::1", "10.0.0.1", "host.docker.internal", "fd00::2"]
MEMBER = ["11.0.0.2", "2a00::2"]
NAMES = {b"public": "11.0.0.9", b"private": "10.0.0.9"}

# Prints those of its arguments that it reaches. TCP and UDP must agree, also on a socket that is bound to the interface.
REACH = f"""
import socket, sys
from concurrent.futures import ThreadPoolExecutor

def reaches(name, kind, device):
    with socket.socket(socket.AF_INET6 if ":" in name else socket.AF_INET, kind) as it:
        it.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device)
        it.settimeout(60)
        try:
            it.connect((name, {PORT}))
            return bool(it.send(b"?"))
        except (TimeoutError, socket.gaierror):
            raise
        except OSError:
            return False

def verdict(name):
    [found] = {{reaches(name, *way) for way in [(socket.SOCK_STREAM, b""), (socket.SOCK_DGRAM, b""), (socket.SOCK_DGRAM, b"eth0")]}}
    return name if found else ""

print(*ThreadPoolExecutor(32).map(verdict, sys.argv[1:]))
"""

# Runs the node as on a kernel without nftables: a seccomp filter fails socket(AF_NETLINK, _, NETLINK_NETFILTER).
WITHOUT_NFTABLES = f"""#!{sys.executable}
import ctypes, errno, os, struct, sys
LOAD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
number = {{"x86_64": 41, "aarch64": 198}}[os.uname().machine]
program = [(LOAD, 0, 0, 0), (JUMP_IF_EQUAL, 0, 5, number), (LOAD, 0, 0, 16), (JUMP_IF_EQUAL, 0, 3, 16), (LOAD, 0, 0, 32)]
program += [(JUMP_IF_EQUAL, 0, 1, 12), (RETURN, 0, 0, 0x50000 | errno.EPROTONOSUPPORT), (RETURN, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *it) for it in program))
assert ctypes.CDLL(None).prctl(22, 2, struct.pack("HP", len(program), ctypes.addressof(code))) == 0
os.execv("{BINARY}", ["{BINARY}", *sys.argv[1:]])
"""


@pytest.fixture
def policy(policy: Path) -> Path:
    """Developers have the permission."""
    policy.write_text(policy.read_text().replace('["execute", "run", "events"]', '["execute", "run", "internet", "events"]'))
    return policy


def answer(server: socket.socket) -> None:
    """Answers a question for the IPv4 address of one of the `NAMES`."""
    question, client = server.recvfrom(512)
    address = socket.inet_aton(NAMES[question[13 : 13 + question[12]]])
    head, record = bytes.fromhex("8180 0001 0001 0000 0000"), bytes.fromhex("c00c 0001 0001 00000009 0004")
    server.sendto(question[:2] + head + question[12:] + record + address, client)


@contextmanager
def servers(host: Host, resolver: str) -> Iterator[None]:
    """A name server, and a port that accepts connections at all addresses of the host."""
    with host.entered():
        port = socket.create_server(("::", PORT), family=socket.AF_INET6, dualstack_ipv6=True, backlog=1000)
        names = socket.socket(socket.AF_INET6 if ":" in resolver else socket.AF_INET, socket.SOCK_DGRAM)
    with port, names:
        names.bind((resolver, 53))
        asyncio.get_running_loop().add_reader(names, answer, names)
        yield
        asyncio.get_running_loop().remove_reader(names)


async def use_name_server(address: str, work: Path) -> None:
    (work / "resolv.conf").write_text(f"nameserver {address}\n")
    await run("mount", "--bind", work / "resolv.conf", "/etc/resolv.conf")


@pytest.mark.parametrize(("is_external", "resolver"), [(False, "127.0.0.53"), (True, "10.0.0.9")])
async def test_a_runner_reaches_only_public_addresses_outside_the_cluster(
    cluster: Cluster, network: Network, policy: Path, work: Path, is_external: bool, resolver: str
) -> None:
    network.tell(f"here {LAN} 10.0.0.1/24 11.0.0.1/24 fd55::1/64 2a00::1/64 64:ff9b::b00:1/96 2002:b00:1::1/16")
    addresses = "10.0.0.9/24 11.0.0.9/24 fd55::9/64 2a00::9/64 64:ff9b::a00:9/96 64:ff9b::b00:9/96 2002:a00:9::9/16 2002:b00:9::9/16"
    outside = Host("outside", "10.0.0.9", network.tell(f"host outside {LAN} {addresses}"))
    # It advertises only its private address.
    second = Host("second", "10.0.0.2", network.tell(f"host second {LAN} 10.0.0.2/24 11.0.0.2/24 2a00::2/64"))
    await use_name_server(resolver, work)
    cluster.flags.append(f"--policy={policy}")
    nested = "--sandbox_nested_namespaces"
    node = cluster.new_node(0 if is_external else 1, ["--listen=0.0.0.0", nested], host=Host("here", "10.0.0.1"))
    await cluster.start([node])
    if is_external:
        await cluster.add_external_worker(node.port, 1, "bbb_worker", [nested])
    checkout = Checkout(work / "checkout", node.url, {"reach.py": REACH})
    everything = PUBLIC + PRIVATE + OWN_HOST + MEMBER
    reach = f"python3 reach.py {' '.join(everything)}"

    with ExitStack() as stack:
        for host, address in [(LOOPBACK, "127.0.0.53"), (outside, outside.address), (second, second.address)]:
            stack.enter_context(servers(host, address))
        checkout.environment["BBB_TOKEN"] = "bbb_ci"
        assert (await checkout.shell(reach)).stdout.split() == everything

        checkout.environment["BBB_TOKEN"] = "bbb_dev"
        as_root = "unshare --map-root-user sh -c 'id -u; /usr/sbin/nft flush ruleset'"
        first = await checkout.shell(f"! {as_root} >&2; {reach} 198.19.255.3 224.0.0.1")
        assert first.stdout.split() == PUBLIC + MEMBER
        assert "which reaches only public addresses\n" in first.stderr
        assert "\n0\n" in first.stderr and "Operation not permitted" in first.stderr

        # A member joins during a call.
        script = f"echo begun; while python3 reach.py {' '.join(MEMBER)} | grep -q 2; do sleep 0.2; done; {reach}"
        with checkout.started("--timeout=3m", "--", "sh", "-ec", script) as call:
            await call.line()
            await cluster.start([cluster.new_node(0, host=second)])
            ended = await call.end()
        assert (ended.code, ended.stdout.split()) == (0, PUBLIC) and COLD_START not in ended.stderr

        # The same identity gets another runner with another network.
        policy.write_text(policy.read_text().replace('"internet", ', ""))
        await wait_until("the policy applies", lambda: "Loaded the changed policy" in node.log(), 60)
        assert "without the network" in (await checkout.shell("! grep eth0 /proc/net/dev")).stderr


async def test_a_host_without_ipv6_may_have_its_name_server_on_ipv6_loopback(cluster: Cluster, policy: Path, work: Path) -> None:
    await use_name_server("::1", work)
    checkout = Checkout(work / "checkout", (await cluster.add_node(1, f"--policy={policy}")).url)
    checkout.environment["BBB_TOKEN"] = "bbb_dev"
    with servers(LOOPBACK, "::1"):
        found = await checkout.run("--", "python3", "-c", "import socket; print(socket.gethostbyname('public.example'))")
    assert found.stdout == "11.0.0.9\n"


@pytest.mark.warns("no_bridge")
async def test_a_worker_without_nftables_gives_no_network_and_says_why(cluster: Cluster, policy: Path, work: Path) -> None:
    cluster.binary = work / "without-nftables"
    cluster.binary.write_text(WITHOUT_NFTABLES)
    cluster.binary.chmod(0o755)
    node = await cluster.add_node(1, f"--policy={policy}")
    checkout = Checkout(work / "checkout", node.url)
    # A bridge to all networks needs the filter too, which keeps it from link-local addresses.
    for token in "bbb_dev", "bbb_ci":
        checkout.environment["BBB_TOKEN"] = token
        assert "without the network: cannot open a socket for nftables" in (await checkout.shell("! grep eth0 /proc/net/dev")).stderr
    for binary, said in [(cluster.binary, "cannot open a socket for nftables"), (BINARY, "gives a runner only public addresses")]:
        assert said in (await run(binary, "doctor", "--worker_slots=1", f"--cache_dir={work}/doctor", f"--listen={HOST}", code=None)).stdout
