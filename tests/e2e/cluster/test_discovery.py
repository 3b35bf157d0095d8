"""Clusters form by each method of discovery, by all together, and with advertised addresses."""

# mypy: allow-untyped-decorators

import pytest

from lab.cluster import agree, keep_seeing
from lab.network import LAN, Host
from lab.processes import run

from .site import BROADCAST, JOIN_FIRST, JOIN_TWO, MEMBER_LIST, SEALED, Site, gossip_address, spawn

RELEASE = pytest.mark.release
NAT_RULES = """
table ip nat {
  chain before {
    type nat hook prerouting priority -100;
    iifname "eth0" udp dport 17946 dnat to 192.168.7.2:7946
    iifname "eth0" tcp dport 1234 dnat to 192.168.7.2:1234
  }
  chain after {
    type nat hook postrouting priority 100;
    oifname "eth0" masquerade
  }
}
"""


@pytest.mark.parametrize(
    ("flags", "ipv6"),
    [
        pytest.param([SEALED, JOIN_FIRST], False, id="join_sealed"),
        pytest.param(["--join=[fd00::1]:7946"], True, id="join6_own_key", marks=RELEASE),
        pytest.param([SEALED, BROADCAST], False, id="broadcast_sealed", marks=RELEASE),
        pytest.param([BROADCAST], False, id="broadcast_own_key"),
        pytest.param([SEALED, "--autojoin_udp=239.7.7.7:9876"], False, id="multicast_sealed"),
        pytest.param(["--autojoin_udp=[ff02::7:7]:9876"], True, id="multicast6_own_key", marks=RELEASE),
        pytest.param([SEALED, MEMBER_LIST], False, id="list_sealed", marks=RELEASE),
        pytest.param([MEMBER_LIST], True, id="list_own_key"),
    ],
)
async def test_a_cluster_grows(site: Site, flags: list[str], ipv6: bool) -> None:
    for count in (2, 1, 7):
        site.spawn(count, *flags, ipv6=ipv6)
        await agree(site.cluster.nodes)
    await keep_seeing(site.cluster.nodes, 2)


async def test_all_methods_combine(site: Site) -> None:
    await keep_seeing(await site.form(5, JOIN_TWO, BROADCAST, MEMBER_LIST), 10)


async def test_nodes_that_bind_any_address_are_known_by_the_advertised_one(site: Site) -> None:
    nodes = []
    for number in (1, 2, 3):
        binding = ["--listen=0.0.0.0", "--bind_host=0.0.0.0", "--bind_port=7950"]
        nodes.append(site.new_node(SEALED, *binding, f"--advertise_host=10.0.0.10{number}", "--join=10.0.0.101:7950"))
        site.network.tell(f"readdress {nodes[-1].host.name} 10.0.0.{number}/24 10.0.0.10{number}/24")
    spawn(nodes)
    await agree(nodes)
    assert await gossip_address(nodes[1], seen_by=nodes[0]) == "10.0.0.102:7950"
    assert await gossip_address(nodes[0], seen_by=nodes[1]) == "10.0.0.101:7950"


async def test_a_node_behind_nat_needs_two_forwarded_ports(site: Site) -> None:
    outer = [*site.spawn(1, SEALED), *site.spawn(1, SEALED, JOIN_FIRST)]
    inside = Host("inside", "192.168.7.2", site.network.tell("host inside home 192.168.7.2/24"))
    router = Host("router", "10.0.0.50", site.network.tell(f"host router {LAN} 10.0.0.50/24"))
    site.network.tell("also router home 192.168.7.1/24")
    await run(*inside.command("ip", "route", "replace", "default", "via", "192.168.7.1"))
    await run(*router.command("sh", "-c", 'echo 1 >/proc/sys/net/ipv4/ip_forward && echo "$0" | nft -f -', NAT_RULES))
    advertised = ["--bind_host=0.0.0.0", "--advertise_host=10.0.0.50", "--advertise_port=17946"]
    inner = site.cluster.new_node(0, [SEALED, JOIN_FIRST, *advertised], host=inside)
    inner.spawn()
    await agree([*outer, inner])
    assert await gossip_address(inner, seen_by=outer[1]) == "10.0.0.50:17946"
    await keep_seeing([*outer, inner], 10)
