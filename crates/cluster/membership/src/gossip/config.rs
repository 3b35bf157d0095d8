//! The timing and fan-out of gossip, and the configuration of foca, the SWIM library.
//!
//! The values suit a data centre or region. A killed node is removed everywhere within 5 s, and no
//! member flaps at 20% packet loss and 100 ms latency. `sim.rs` tests both.

use std::{num::NonZero, time::Duration};

use foca::{Config, PeriodicParams};

use super::packet::MAX_PACKET_BYTES;

/// How often foca probes a member. The monitoring of ring neighbours (`neighbours.rs`) is faster;
/// this covers what it misses, such as neighbours dying together.
const PROBE_PERIOD: Duration = Duration::from_millis(1_000);

/// Timeout before indirect probes start, above a 200 ms round trip. Their four hops, 400 ms at
/// worst, still fit in the period.
const PROBE_ROUND_TRIP: Duration = Duration::from_millis(300);

/// Number of indirect probes, and of members notified directly of a refutation, rejoin or
/// departure.
const FAN_OUT: NonZero<usize> = NonZero::new(4).unwrap();

/// How long a suspect has to refute. It is queried every [`ROUND_INTERVAL`], so a live node fails
/// only if fifteen queries or replies and the gossip are all lost.
const SUSPICION_TIMEOUT: Duration = Duration::from_millis(3_000);

/// How often pending updates are forwarded, and to how many members.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(200);
const GOSSIP_FAN_OUT: NonZero<usize> = NonZero::new(3).unwrap();

/// How many times a node forwards each update.
const MAX_TRANSMISSIONS: NonZero<u8> = NonZero::new(12).unwrap();

/// How often a member is asked for its member list, which recovers lost updates.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);

/// How long a down member is remembered, so that stale updates cannot revive it.
const FORGET_DOWN_AFTER: Duration = Duration::from_secs(600);

/// How often suspects are queried and addresses without a known member are probed.
pub(super) const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// foca's configuration.
pub(super) fn foca_config() -> Config {
    Config {
        probe_period: PROBE_PERIOD,
        probe_rtt: PROBE_ROUND_TRIP,
        num_indirect_probes: FAN_OUT,
        max_transmissions: MAX_TRANSMISSIONS,
        suspect_to_down_after: SUSPICION_TIMEOUT,
        remove_down_after: Some(FORGET_DOWN_AFTER),
        // A byte for the packet's kind.
        max_packet_size: const { NonZero::new(MAX_PACKET_BYTES - 1).unwrap() },
        notify_down_members: true,
        periodic_announce: Some(PeriodicParams {
            frequency: SYNC_INTERVAL,
            num_members: NonZero::<usize>::MIN,
        }),
        // `UnconfirmedPeers` does this instead, with backoff and even when no member is left.
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(PeriodicParams {
            frequency: GOSSIP_INTERVAL,
            num_members: GOSSIP_FAN_OUT,
        }),
    }
}
