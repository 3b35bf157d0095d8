//! `--autojoin_udp`: discovery by broadcast or multicast on the host's networks.
//!
//! A node announces itself every second at first, then every few seconds. A receiver that does not
//! know the sender replies directly, so announcements need to get through in one direction only.
//!
//! Announcements are encrypted and authenticated with a cluster key. Other packets have no effect,
//! and rate limits bound the cost of reading and decrypting them.

mod limits;
mod networks;
mod socket;
mod target;
mod transport;

use std::{
    fmt,
    net::SocketAddr,
    time::{Duration, SystemTime},
};

use bbb_dyn_async::dyn_async;
use tokio::time::{Instant, sleep_until};

use super::{
    contact::{Contact, MAX_CONTACT_BYTES},
    method::{Discovery, DiscoveryContext, jitter},
};
use crate::{KeyRing, RefusalLog, SealPurpose, Sealer};

use limits::RateLimits;
use transport::Transport;

pub use target::{UdpTarget, UdpTargetError};

/// For this long after startup a node announces itself more often.
const STARTUP_PHASE: Duration = Duration::from_secs(10);
/// Announcement interval during [`STARTUP_PHASE`].
const STARTUP_INTERVAL: Duration = Duration::from_secs(1);
/// Announcement interval afterwards.
const INTERVAL: Duration = Duration::from_secs(5);
/// The interface list is refreshed before an announcement if it is older than this.
const REFRESH_INTERVAL: Duration = Duration::from_secs(4);
/// How long receiving pauses after a socket error.
const ERROR_BACKOFF: Duration = Duration::from_millis(500);
/// Longer packets are dropped.
const MAX_PACKET_BYTES: usize = MAX_CONTACT_BYTES + Sealer::OVERHEAD_BYTES;

/// Announces this node to broadcast addresses and multicast groups, and receives the announcements
/// of others.
pub struct UdpAnnouncer {
    targets: Vec<UdpTarget>,
    sealer: Sealer,
    refused: RefusalLog,
}

impl UdpAnnouncer {
    /// Announces to `targets`, sealed with the keys of the cluster.
    pub fn new(targets: Vec<UdpTarget>, ring: &KeyRing) -> Self {
        let sealer = Sealer::new(ring, SealPurpose::Udp);
        Self { targets, sealer, refused: RefusalLog::new("UDP announcement") }
    }

    /// This node's sealed contact.
    fn packet(&self, context: &DiscoveryContext, wants_reply: bool) -> Option<Vec<u8>> {
        let contact = Contact::of(&context.me(), wants_reply).encode()?;
        Some(self.sealer.seal(SystemTime::now(), &contact))
    }

    /// Unseals and decodes a packet, logging refusals.
    fn open(&self, packet: &[u8], from: SocketAddr) -> Option<Contact> {
        match self.sealer.open(SystemTime::now(), packet) {
            Ok(opened) => Contact::decode(&opened.payload),
            Err(refusal) => {
                self.refused.packet(from, refusal);
                None
            }
        }
    }

    /// Offers the sender to gossip if it is unknown. Returns whether to reply.
    fn handle_packet(&self, packet: &[u8], from: SocketAddr, context: &DiscoveryContext) -> bool {
        let Some(contact) = self.open(packet, from) else { return false };
        let view = context.view();
        let gossip = contact.gossip_from(from);
        let mut known = view.members().iter().map(|member| &member.id);
        if known.any(|id| contact.is_of(id)) || gossip == view.me().gossip {
            return false;
        }
        context.try_offer(gossip);
        contact.wants_reply
    }
}

#[dyn_async]
impl Discovery for UdpAnnouncer {
    async fn run(&self, context: DiscoveryContext) {
        let started = Instant::now();
        let mut announce_at = started;
        let mut refresh_at = started;
        let mut paused_until = started;
        let mut transport = Transport::new(&self.targets);
        let mut limits = RateLimits::new(started);
        // The extra byte reveals oversized packets.
        let mut buffer = [0; MAX_PACKET_BYTES + 1];
        loop {
            let received = async {
                sleep_until(paused_until).await;
                transport.receive(&mut buffer).await
            };
            // `None` if it is time to announce.
            let received = tokio::select! {
                biased;
                () = context.stop.requested() => return,
                () = sleep_until(announce_at) => None,
                received = received => Some(received),
            };
            let now = Instant::now();
            match received {
                None => {
                    if now >= refresh_at {
                        transport.refresh().await;
                        refresh_at = now + REFRESH_INTERVAL;
                    }
                    let wants_reply = true;
                    if let Some(packet) = self.packet(&context, wants_reply) {
                        transport.announce(&packet).await;
                    }
                    announce_at = now + announce_interval(now - started).mul_f64(jitter());
                }
                Some(Err(error)) => {
                    tracing::debug!(%error, "failed to receive announcements");
                    paused_until = now + ERROR_BACKOFF;
                }
                Some(Ok((length, from))) => {
                    if !limits.allow_read(now) {
                        paused_until = now + RateLimits::READ_BACKOFF;
                    }
                    let wants_reply = false;
                    if length <= MAX_PACKET_BYTES
                        && limits.allow_decrypt(now, from.ip())
                        && self.handle_packet(&buffer[..length], from, &context)
                        && limits.allow_reply(now)
                        && let Some(packet) = self.packet(&context, wants_reply)
                    {
                        transport.reply(from, &packet).await;
                    }
                }
            }
        }
    }
}

/// The announcement interval of a node that has run for `age`.
fn announce_interval(age: Duration) -> Duration {
    if age < STARTUP_PHASE { STARTUP_INTERVAL } else { INTERVAL }
}

impl fmt::Display for UdpAnnouncer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UDP ")?;
        for (i, target) in self.targets.iter().enumerate() {
            write!(f, "{}{target}", if i == 0 { "" } else { "," })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
