//! What gossip promises, tested on the simulated network. A *flap* is a running node being declared
//! down; a *bad network* loses a fifth of the packets and delays each by 100 ms.
//!
//! `BBB_SIM_SEEDS` sets the number of seeds per scenario.
//!
//! `Net::formed(seed, hosts)` is a converged cluster. Hosts are numbered from 0, and the clock
//! starts at 1 s. `start` takes the time in milliseconds as the node's generation; `start_as(host,
//! generation)` takes a given one.

use super::*;

fn seeds() -> impl Iterator<Item = u64> {
    let count = std::env::var("BBB_SIM_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    0..count.unwrap_or_else(|| bbb_testing::seed_count(8))
}

/// Prints median, 95th percentile and maximum. Returns the maximum.
fn summarize(what: &str, mut times: Vec<Duration>) -> Duration {
    times.sort();
    let worst = times[times.len() - 1];
    println!(
        "{what}: median {:?}, 95 % {:?}, worst {worst:?}",
        times[times.len() / 2],
        times[times.len() * 95 / 100]
    );
    worst
}

#[test]
fn a_cluster_forms_in_seconds() {
    for hosts in [2, 3, 10, 50] {
        let mut times = Vec::new();
        for seed in seeds() {
            let mut net = Net::new(seed, hosts);
            (0..hosts).for_each(|host| net.start(host));
            times.push(net.run_until(20 * SECOND, Net::has_converged).expect("a whole cluster"));
        }
        assert!(summarize(&format!("{hosts} nodes form a cluster"), times) < 10 * SECOND);
    }
}

#[test]
fn a_killed_node_is_gone_within_five_seconds() {
    for hosts in [2, 3, 10, 50] {
        let mut times = Vec::new();
        for seed in seeds() {
            let mut net = Net::formed(seed, hosts);
            // Each seed kills at another point of the probe period.
            net.run(10 * SECOND + Duration::from_millis(seed * 37));
            net.kill(hosts - 1);
            let took = net.run_until(20 * SECOND, |net| net.is_unseen(hosts - 1));
            times.push(took.unwrap_or(Duration::MAX));
            assert!(net.has_converged(), "seed {seed}: only it is gone");
        }
        assert!(summarize(&format!("one of {hosts} nodes is killed"), times) < 5 * SECOND);
    }
}

#[test]
fn nobody_flaps_in_a_bad_network() {
    let mut flaps = 0;
    for seed in seeds() {
        let mut net = Net::formed(seed, 10);
        net.degrade();
        net.counts_flaps = true;
        // A new generation is a cost too: the node must be introduced to every member again.
        let generations = |net: &Net| -> Vec<u64> {
            (0..10).map(|host| net.node(host).me().generation).collect()
        };
        let before = generations(&net);
        net.run(180 * SECOND);
        assert_eq!(generations(&net), before, "seed {seed}");
        if net.flaps > 0 {
            println!("seed {seed}: {} flaps", net.flaps);
        }
        flaps += net.flaps;
    }
    assert_eq!(flaps, 0);
}

#[test]
fn a_killed_node_is_noticed_in_a_bad_network_too() {
    let mut times = Vec::new();
    for seed in seeds() {
        let mut net = Net::formed(seed, 10);
        net.degrade();
        net.run(20 * SECOND + Duration::from_millis(seed * 37));
        net.kill(4);
        times.push(net.run_until(30 * SECOND, |net| net.is_unseen(4)).expect("it is noticed"));
    }
    assert!(summarize("one of 10 nodes is killed in a bad network", times) < 15 * SECOND);
}

#[test]
fn half_of_the_nodes_are_killed_at_once() {
    let mut times = Vec::new();
    for seed in seeds() {
        let mut net = Net::formed(seed, 20);
        net.run(5 * SECOND);
        (0..10).for_each(|host| net.kill(host));
        times.push(net.run_until(60 * SECOND, Net::has_converged).expect("they are noticed"));
    }
    assert!(summarize("10 of 20 nodes are killed", times) < 15 * SECOND);
}

#[test]
fn restarted_node_rejoins_quickly() {
    // No discovery here: the remaining members keep probing the old address.
    for pause in [Duration::ZERO, SECOND, 8 * SECOND] {
        for hosts in [2, 10] {
            let mut times = Vec::new();
            for seed in seeds() {
                let mut net = Net::formed(seed, hosts);
                net.run(3 * SECOND);
                net.kill(1);
                net.run(pause);
                net.start_as(1, net.now.as_millis() as u64);
                times.push(net.run_until(20 * SECOND, Net::has_converged).expect("it is back"));
            }
            assert!(
                summarize(&format!("one of {hosts} starts again after {pause:?}"), times)
                    < 5 * SECOND
            );
        }
    }
}

#[test]
fn node_rejoins_after_its_clock_went_backwards() {
    let mut times = Vec::new();
    for seed in seeds() {
        let mut net = Net::formed(seed, 5);
        net.run(60 * SECOND);
        net.kill(2);
        net.run(Duration::from_millis(100 * seed));
        net.start_as(2, 1);
        net.found(2, address(0));
        times.push(net.run_until(20 * SECOND, Net::has_converged).expect("it is back"));
        // It has renewed to a generation above the one before the restart, which was 1,000.
        assert!(net.node(2).me().generation > 1_000);
    }
    assert!(summarize("a node starts again with an older clock", times) < 5 * SECOND);
}

#[test]
fn a_node_that_starts_again_elsewhere_replaces_itself() {
    for seed in seeds() {
        let mut net = Net::formed(seed, 5);
        net.kill(2);
        net.hosts[2].address = address(100);
        net.start_as(2, net.now.as_millis() as u64 + 1);
        net.found(2, address(0));
        let took = net.run_until(20 * SECOND, Net::has_converged).expect("it is back");
        assert!(took < 2 * SECOND, "seed {seed}: {took:?}, before silence is noticed");
    }
}

#[test]
fn another_name_at_an_address_replaces_the_one_before() {
    for seed in seeds() {
        let mut net = Net::formed(seed, 5);
        net.kill(2);
        net.hosts[2].name = "other".to_owned();
        net.start_as(2, net.now.as_millis() as u64 + 1);
        net.found(2, address(0));
        let took = net.run_until(20 * SECOND, Net::has_converged).expect("it is back");
        assert!(took < 2 * SECOND, "seed {seed}: {took:?}, before silence is noticed");
    }
}

#[test]
fn newer_generation_wins_a_name_conflict() {
    for seed in seeds() {
        let mut net = Net::new(seed, 4);
        net.hosts[3].name = net.hosts[2].name.clone();
        for host in 0..4 {
            net.now += SECOND;
            net.start(host);
        }
        net.run(30 * SECOND);
        let newer = net.node(3).me().clone();
        for host in [0, 1] {
            assert_eq!(net.node(host).live().get("node-2"), Some(&&newer));
            assert_eq!(net.node(host).live().len(), 2);
        }
        // The conflict is visible, but neither node takes a new generation.
        assert_eq!(net.node(2).same_name_nodes().collect::<Vec<_>>(), [&newer]);
        // Hosts 2 and 3 started at 4 s and 5 s.
        assert_eq!(net.node(2).me().generation, 4_000);
        assert_eq!(net.node(3).me().generation, 5_000);
    }
}

#[test]
fn partitions_heal() {
    let largest = bbb_testing::short_or_long((20, 10), (50, 25));
    for (hosts, partition_at) in [(2, 1), (3, 1), (10, 5), (10, 1), largest] {
        for lasts in [5 * SECOND, 60 * SECOND] {
            let mut times = Vec::new();
            for seed in seeds().take(if hosts == 50 { 3 } else { usize::MAX }) {
                let mut net = Net::formed(seed, hosts);
                net.partition_at = Some(partition_at);
                net.run(lasts);
                net.partition_at = None;
                times.push(net.run_until(60 * SECOND, Net::has_converged).expect("it heals"));
                net.counts_flaps = true;
                net.run(20 * SECOND);
                assert_eq!(net.flaps, 0, "seed {seed}: what is healed stays so");
            }
            assert!(
                summarize(&format!("{partition_at} of {hosts} are cut off for {lasts:?}"), times)
                    < 10 * SECOND
            );
        }
    }
}

#[test]
fn a_long_partition_heals_within_minutes() {
    let mut net = Net::formed(1, 4);
    net.partition_at = Some(2);
    net.run(3_600 * SECOND);
    net.partition_at = None;
    let took = net.run_until(120 * SECOND, Net::has_converged).expect("it heals");
    println!("a partition of an hour heals after {took:?}");
}

#[test]
fn stalled_node_rejoins_without_declaring_others_down() {
    for stopped in [2 * SECOND, 20 * SECOND, 60 * SECOND] {
        let mut times = Vec::new();
        for seed in seeds() {
            let mut net = Net::formed(seed, 5);
            net.run(2 * SECOND);
            net.hosts[3].stopped_until = net.now + stopped;
            net.run(stopped);
            let others: Vec<MemberId> = [0, 1, 2, 4].map(|host| net.node(host).me().clone()).into();
            times.push(net.run_until(30 * SECOND, Net::has_converged).expect("it is back"));
            net.run(10 * SECOND);
            assert!(net.has_converged(), "seed {seed}: it stays so");
            let unchanged =
                [0, 1, 2, 4].iter().zip(&others).all(|(host, id)| net.node(*host).me() == id);
            assert!(unchanged, "seed {seed}: none of the others was taken for gone");
        }
        assert!(summarize(&format!("a node stands still for {stopped:?}"), times) < 5 * SECOND);
    }
}

#[test]
fn leaving_node_is_removed_quickly() {
    for hosts in [2, 10, 50] {
        let mut times = Vec::new();
        for seed in seeds() {
            let mut net = Net::formed(seed, hosts);
            net.run(SECOND);
            for _ in 0..5 {
                let now = net.now;
                net.hosts[1].node.as_mut().unwrap().leave(now);
                net.apply_effects(1);
                net.run(Duration::from_millis(40));
            }
            net.kill(1);
            times.push(net.run_until(20 * SECOND, |net| net.is_unseen(1)).expect("it is gone"));
        }
        assert!(summarize(&format!("one of {hosts} leaves"), times) < 2 * SECOND);
    }
}

#[test]
fn a_cluster_forms_in_a_bad_network() {
    let mut times = Vec::new();
    for seed in seeds() {
        let mut net = Net::new(seed, 10);
        net.degrade();
        (0..10).for_each(|host| net.start(host));
        times.push(net.run_until(60 * SECOND, Net::has_converged).expect("a whole cluster"));
    }
    assert!(summarize("10 nodes form a cluster in a bad network", times) < 15 * SECOND);
}

#[test]
fn malformed_packets_do_not_change_membership() {
    let mut net = Net::formed(7, 5);
    let mut packets: Vec<Vec<u8>> = Vec::new();
    net.hosts[0].node.as_mut().unwrap().found(address(50), SECOND);
    for _ in 0..200 {
        net.step(1_000 * SECOND);
        packets
            .extend(net.in_transit.iter().map(|Reverse(datagram)| datagram.packet.clone()).take(2));
    }
    let mut rng = StdRng::seed_from_u64(7);
    for _ in 0..20_000 {
        let mut packet = packets[rng.random_range(0..packets.len())].clone();
        match rng.random_range(0..3) {
            0 => packet.truncate(rng.random_range(0..=packet.len())),
            1 => packet.extend((0..rng.random_range(0..2_000)).map(|_| rng.random::<u8>())),
            _ => (0..packet.len()).for_each(|at| packet[at] = rng.random()),
        }
        let now = net.now;
        net.hosts[0].node.as_mut().unwrap().receive(address(60), &packet, now);
        net.hosts[0].node.as_mut().unwrap().take_outbox();
    }
    assert_eq!(net.node(0).live().len(), 4);
}

/// The packets and bytes that each node of an idle cluster sends in a second.
fn idle_traffic(hosts: usize) -> (u64, u64) {
    let mut net = Net::preformed(1, hosts);
    net.run(2 * SECOND);
    net.counts_flaps = true;
    net.sent = (0, 0);
    net.run(10 * SECOND);
    assert!(net.flaps == 0 && net.has_converged());
    let traffic = (net.sent.0 / 10 / hosts as u64, net.sent.1 / 10 / hosts as u64);
    println!(
        "{hosts} idle nodes: each sends {} packets and {} bytes a second",
        traffic.0, traffic.1
    );
    traffic
}

/// `BBB_SIM_NODES` sets the size of the larger cluster.
#[test]
fn an_idle_node_sends_as_much_in_a_large_cluster_as_in_a_small_one() {
    let hosts = std::env::var("BBB_SIM_NODES").ok().and_then(|hosts| hosts.parse().ok());
    let (small, large) = (idle_traffic(24), idle_traffic(hosts.unwrap_or(100)));
    assert!(large.0 <= small.0 + 1 && large.1 < small.1 * 3 / 2, "{small:?}, {large:?}");
}
