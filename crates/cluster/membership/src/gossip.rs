//! Membership and failure detection by gossip: the SWIM protocol (Das, Gupta, Motivala, 2002),
//! using the foca library.
//!
//! This is a pure core, run by `cluster/gossip_task.rs`. Packets, discovered addresses and the time
//! go in; packets to send come out. It has no clock, socket or task, so a simulation can run it
//! under loss, delay, partitions and crashes.
//!
//! On top of foca it adds probes ([`Hello`] packets that ask for a reply) of discovered addresses
//! and of ring [`Neighbours`], direct queries to suspects, and a rate limit on rejoins. A node that
//! was declared down rejoins with a higher [`MemberId::generation`], whereas a suspect only raises
//! SWIM's incarnation number. foca's members include nodes that the `ClusterView` has not admitted.
//!
//! Guarantees:
//! - An unresponsive member is removed within seconds; a slow or lossy one is not.
//! - Partitions heal without intervention.
//! - If two nodes claim one address or name, the newer generation wins.
//! - No packet causes a panic or unbounded growth.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use foca::{Foca, Member, NoCustomBroadcast, Notification, PostcardCodec, Runtime, State, Timer};
use rand::{SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};

use self::{
    config::ROUND_INTERVAL,
    neighbours::Neighbours,
    packet::{Hello, KnownGeneration, Packet, Suspicion},
    renewals::RejoinLimiter,
    suspects::Suspects,
    timers::Timers,
    unconfirmed::UnconfirmedPeers,
};
pub(crate) use self::{
    identity::{GossipId, InvalidId},
    packet::MAX_PACKET_BYTES,
};
use crate::MemberId;

mod config;
mod identity;
mod neighbours;
mod packet;
mod renewals;
mod suspects;
mod timers;
mod unconfirmed;

#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;

/// Limit on known members, live or down. At the limit all SWIM packets are dropped.
const MAX_KNOWN: usize = 4_096;

/// A tick later than this means that this node stalled (stopped, or starved of CPU by its actions).
/// It must not suspect others for their silence during that time.
const STALL_THRESHOLD: Duration = Duration::from_millis(500);

/// Limit on suspects queried per round.
const QUERIES_PER_ROUND: usize = 16;

/// For this many rounds after a change, a random member is asked for its member list.
const SYNCS_AFTER_CHANGE: u32 = 4;

/// One node's membership state. `now` is the time since an arbitrary origin, the same in all calls.
pub(crate) struct Gossip {
    foca: Foca<GossipId, PostcardCodec, StdRng, NoCustomBroadcast>,
    effects: Effects,
    neighbours: Neighbours,
    /// Addresses to probe at which no member is known: discovered ones, and those that went down.
    unconfirmed: UnconfirmedPeers,
    suspects: Suspects,
    rejoin_limiter: RejoinLimiter,
    /// This node's generation at its start, and the value of `now` at that time.
    first_generation: (u64, Duration),
    next_round: Duration,
    /// Remaining rounds in which to request a member list.
    syncs_left: u32,
    rng: StdRng,
    is_leaving: bool,
    /// Whether the live members or this node's identity may have changed.
    has_changed: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum HelloKind {
    Probe,
    Reply,
}

/// Collects the outputs of foca and of the core.
#[derive(Debug, Default)]
struct Effects {
    now: Duration,
    /// Packets to send.
    outbox: Vec<(SocketAddr, Vec<u8>)>,
    timers: Timers,
    /// Members newly declared down.
    newly_down: Vec<SocketAddr>,
    /// Whether the cluster declared this node down. It can rejoin only with a new generation.
    is_defunct: bool,
    /// Whether the members or this node's identity changed.
    has_changed: bool,
}

impl Gossip {
    /// A node that is alone.
    pub(crate) fn new(me: GossipId, seed: u64, now: Duration) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let first_generation = (me.id().generation, now);
        Self {
            first_generation,
            foca: Foca::new(me, config::foca_config(), rng.fork(), PostcardCodec),
            effects: Effects { now, ..Effects::default() },
            neighbours: Neighbours::new(now),
            unconfirmed: UnconfirmedPeers::default(),
            suspects: Suspects::default(),
            rejoin_limiter: RejoinLimiter::new(now),
            next_round: now,
            syncs_left: 0,
            rng,
            is_leaving: false,
            has_changed: false,
        }
    }

    /// This node, in its present generation.
    pub(crate) fn me(&self) -> &MemberId {
        self.foca.identity().id()
    }

    /// The other live members by name. If several claim one name, the newest generation wins.
    pub(crate) fn live(&self) -> BTreeMap<&str, &MemberId> {
        let mut live = BTreeMap::new();
        for id in self.active().filter(|id| id.name != self.me().name) {
            let newest = live.entry(&*id.name).or_insert(id);
            // Addresses break ties between equal generations, so all nodes agree.
            if *newest < id {
                *newest = id;
            }
        }
        live
    }

    /// Other live nodes that claim this node's name.
    pub(crate) fn same_name_nodes(&self) -> impl Iterator<Item = &MemberId> {
        self.active().filter(|id| id.name == self.me().name)
    }

    /// Handles an unsealed packet from `source`.
    pub(crate) fn receive(&mut self, source: SocketAddr, packet: &[u8], now: Duration) {
        self.effects.now = now;
        match Packet::parse(packet) {
            Some(Packet::Swim(swim)) if self.foca.iter_membership_state().len() < MAX_KNOWN => {
                let outcome = self.foca.handle_data(swim, &mut self.effects);
                log_error("packet", source, outcome);
            }
            Some(Packet::Hello(hello)) => self.handle_hello(source, hello),
            Some(Packet::Suspicion(suspicion)) => self.handle_suspicion(&suspicion),
            Some(Packet::Swim(_)) | None => {
                tracing::debug!(%source, bytes = packet.len(), "dropped a packet");
            }
        }
        self.apply_effects();
    }

    /// Schedules probes of a discovered address.
    pub(crate) fn found(&mut self, address: SocketAddr, now: Duration) {
        if address != self.me().gossip && !self.is_active(address) {
            self.unconfirmed.add_discovered(address, now);
            self.next_round = self.next_round.min(now);
        }
    }

    /// When [`tick`](Self::tick) is to be called next.
    pub(crate) fn next_tick(&self) -> Duration {
        self.effects.timers.next().map_or(self.next_round, |timer| timer.min(self.next_round))
    }

    /// Runs due timers and the periodic round. Pass all pending packets to `receive` first.
    pub(crate) fn tick(&mut self, now: Duration) {
        self.effects.now = now;
        let late = now.saturating_sub(self.next_tick());
        if late > STALL_THRESHOLD {
            self.effects.timers.postpone(late);
            self.neighbours.reset_timeouts(now);
            self.suspects.reset_timeouts();
        }
        while let Some(timer) = self.effects.timers.take_due(now) {
            if self.is_refuted(&timer) {
                continue;
            }
            let outcome = self.foca.handle_timer(timer, &mut self.effects);
            log_error("timer", self.me().gossip, outcome);
        }
        if self.next_round <= now {
            self.next_round = now + ROUND_INTERVAL;
            self.round();
        }
        self.apply_effects();
    }

    /// Whether the timer belongs to a suspicion that no longer holds. Such timers must be dropped:
    /// foca 2.0 would still tell the healthy member that it is down (`TurnUndead`), forcing it into
    /// a new generation.
    fn is_refuted(&self, timer: &Timer<GossipId>) -> bool {
        let Timer::ChangeSuspectToDown { member_id, incarnation, .. } = timer else { return false };
        !self.foca.iter_members().any(|member| {
            member.id() == member_id
                && member.incarnation() == *incarnation
                && member.state() == State::Suspect
        })
    }

    /// Notifies some members that this node is leaving. Each further call notifies another random
    /// sample.
    pub(crate) fn leave(&mut self, now: Duration) {
        self.effects.now = now;
        let outcome = if self.is_leaving {
            self.foca.gossip(&mut self.effects)
        } else {
            self.is_leaving = true;
            self.foca.leave_cluster(&mut self.effects)
        };
        log_error("farewell", self.me().gossip, outcome);
    }

    /// Takes a generation above those of all members.
    pub(crate) fn rejoin(&mut self, now: Duration) {
        self.effects.now = now;
        self.rejoin_above(self.active().map(|id| id.generation).max().unwrap_or(0));
        self.apply_effects();
    }

    /// Takes the packets that are to be sent.
    pub(crate) fn take_outbox(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        std::mem::take(&mut self.effects.outbox)
    }

    /// Whether the live members or this node's identity may have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// The periodic work that this module adds to foca's.
    fn round(&mut self) {
        let now = self.effects.now;
        if self.is_leaving {
            return;
        }
        self.detect_failures();
        self.query_suspects();
        self.request_member_list();
        for address in self.unconfirmed.take_due(now) {
            if self.is_active(address) {
                self.unconfirmed.forget(address);
            } else {
                self.send_hello(address, HelloKind::Probe);
            }
        }
        let members = self.foca.iter_members().map(Member::id);
        for neighbour in self.neighbours.take_due(self.foca.identity(), members, now) {
            self.send_hello(neighbour.id().gossip, HelloKind::Probe);
        }
    }

    /// Marks silent neighbours as suspect or down, and overdue suspects as down.
    fn detect_failures(&mut self) {
        let members = &self.foca;
        let known = |node: &GossipId| {
            let member = members.iter_membership_state().find(|member| member.id() == node)?;
            Some((member.state(), member.incarnation()))
        };
        let mut updates = self.neighbours.detect_failures(known, self.effects.now);
        let suspects = members.iter_members().filter(|member| member.state() == State::Suspect);
        updates.extend(self.suspects.update(suspects, self.effects.now));
        let should_broadcast = true;
        let outcome =
            self.foca.apply_many(updates.into_iter(), should_broadcast, &mut self.effects);
        log_error("verdict", self.me().gossip, outcome);
    }

    fn handle_hello(&mut self, source: SocketAddr, hello: Hello) {
        let from = hello.from.id().clone();
        if from.gossip == self.me().gossip || self.is_leaving {
            return;
        }
        if source != from.gossip {
            // The node was discovered under an address other than the one it advertises.
            self.unconfirmed.forget(source);
        }
        self.neighbours.record_hello(&hello.from, self.effects.now);
        // The sender has seen a newer generation at this node's address, or has declared this one
        // down. Either way it would ignore this node until it rejoins.
        if let Some(known) = hello.known.filter(|known| known.gossip == self.me().gossip)
            && (known.generation > self.me().generation
                || known.is_down && known.generation == self.me().generation)
        {
            self.rejoin_above(known.generation);
        }
        if hello.wants_reply {
            self.send_hello(from.gossip, HelloKind::Reply);
        }
        match self.known_generation(from.gossip) {
            // The sender is already a member.
            Some(known) if known.generation == from.generation && !known.is_down => {}
            // The sender needs a new generation. The next hello tells it so.
            Some(known) if known.generation >= from.generation => {
                self.unconfirmed.add_discovered(from.gossip, self.effects.now);
            }
            _ => {
                // foca's announcement (a request to join) may be lost, so keep probing until the
                // sender is a member.
                self.unconfirmed.add_advertised(from.gossip, source.ip(), self.effects.now);
                let outcome = self.foca.announce(hello.from, &mut self.effects);
                log_error("announcement", from.gossip, outcome);
            }
        }
    }

    /// Responds to a node that suspects this one.
    fn handle_suspicion(&mut self, suspicion: &Suspicion) {
        let suspect_id = suspicion.suspect_id.id();
        let me = self.me();
        if suspect_id.gossip != me.gossip
            || suspicion.from.id().gossip == me.gossip
            || self.is_leaving
        {
            return;
        }
        if suspect_id == me {
            let suspect =
                Member::new(suspicion.suspect_id.clone(), suspicion.incarnation, State::Suspect);
            // foca refutes a suspicion of this node by raising the incarnation.
            let should_broadcast = true;
            let refuted =
                self.foca.apply_many(std::iter::once(suspect), should_broadcast, &mut self.effects);
            log_error("refutation", address_of(&suspicion.from), refuted);
            // Any packet carries the refutation. An announcement also requests missed updates.
            let answered = self.foca.announce(suspicion.from.clone(), &mut self.effects);
            log_error("answer", address_of(&suspicion.from), answered);
        } else {
            // The suspect is another identity that used this address.
            if suspect_id.generation >= me.generation {
                self.rejoin_above(suspect_id.generation);
            }
            self.send_hello(suspicion.from.id().gossip, HelloKind::Reply);
        }
    }

    /// Queries suspects directly, because gossip about the suspicion may not reach them in time.
    fn query_suspects(&mut self) {
        let suspects = self.foca.iter_members().filter(|member| member.state() == State::Suspect);
        let from = self.foca.identity();
        for suspect in suspects.take(QUERIES_PER_ROUND) {
            let query = Suspicion {
                from: from.clone(),
                suspect_id: suspect.id().clone(),
                incarnation: suspect.incarnation(),
            };
            let packet = Packet::Suspicion(query).encode();
            self.effects.outbox.push((suspect.id().id().gossip, packet));
        }
    }

    /// Requests a random member's list for a few rounds after each change. Updates can be lost,
    /// especially when many nodes join at once.
    fn request_member_list(&mut self) {
        if self.syncs_left == 0 {
            return;
        }
        self.syncs_left -= 1;
        let member =
            self.foca.iter_members().choose(&mut self.rng).map(|member| member.id().clone());
        if let Some(member) = member {
            let address = address_of(&member);
            let outcome = self.foca.announce(member, &mut self.effects);
            log_error("question", address, outcome);
        }
    }

    fn send_hello(&mut self, address: SocketAddr, kind: HelloKind) {
        let wants_reply = kind == HelloKind::Probe;
        let hello = Hello {
            from: self.foca.identity().clone(),
            known: self.known_generation(address),
            wants_reply,
        };
        self.effects.outbox.push((address, Packet::Hello(hello).encode()));
    }

    /// Takes a new generation above `seen`, subject to the rate limit.
    ///
    /// The generation is at least the current time, so a node that rejoins ranks as younger than
    /// the nodes that stayed.
    fn rejoin_above(&mut self, seen: u64) {
        // Generations are Unix milliseconds, so the first one serves as the origin of a clock.
        let (first, at) = self.first_generation;
        let lived_ms = u64::try_from(self.effects.now.saturating_sub(at).as_millis());
        let now_ms =
            first.saturating_add(lived_ms.unwrap_or(u64::MAX)).min(identity::MAX_GENERATION - 1);
        let above = seen.max(self.me().generation).max(now_ms);
        let renewed = self.foca.identity().renewed(above.saturating_add(1));
        if GossipId::try_from(renewed.id().clone()).is_err()
            || !self.rejoin_limiter.allow(self.effects.now)
        {
            return;
        }
        tracing::info!(
            generation = renewed.id().generation,
            "This node was declared down or has stepped aside; rejoining with a new generation"
        );
        let outcome = self.foca.change_identity(renewed, &mut self.effects);
        log_error("new generation", self.me().gossip, outcome);
        self.effects.is_defunct = false;
        self.effects.has_changed = true;
    }

    /// Acts on the notifications collected from foca.
    fn apply_effects(&mut self) {
        for address in std::mem::take(&mut self.effects.newly_down) {
            if !self.is_active(address) {
                self.unconfirmed.add_former_member(address, self.effects.now);
            }
        }
        if self.effects.is_defunct && !self.is_leaving {
            // No peer has named a generation to exceed.
            self.rejoin_above(0);
        }
        if std::mem::take(&mut self.effects.has_changed) {
            self.has_changed = true;
            self.syncs_left = SYNCS_AFTER_CHANGE;
        }
    }

    /// All other live members, including those with duplicate names.
    fn active(&self) -> impl Iterator<Item = &MemberId> {
        self.foca.iter_members().map(|member| member.id().id())
    }

    fn is_active(&self, address: SocketAddr) -> bool {
        self.active().any(|id| id.gossip == address)
    }

    /// The generation that this node has seen at an address, live or down.
    fn known_generation(&self, address: SocketAddr) -> Option<KnownGeneration> {
        let member =
            self.foca.iter_membership_state().find(|member| member.id().id().gossip == address)?;
        Some(KnownGeneration {
            gossip: address,
            generation: member.id().id().generation,
            is_down: member.state() == State::Down,
        })
    }
}

impl Runtime<GossipId> for Effects {
    fn notify(&mut self, notification: Notification<'_, GossipId>) {
        match notification {
            Notification::MemberUp(_) | Notification::Rename(_, _) => self.has_changed = true,
            Notification::MemberDown(node) => {
                self.has_changed = true;
                self.newly_down.push(node.id().gossip);
            }
            Notification::Defunct => self.is_defunct = true,
            Notification::Active | Notification::Idle | Notification::Rejoin(_) => {}
        }
    }

    fn send_to(&mut self, to: GossipId, data: &[u8]) {
        self.outbox.push((to.id().gossip, Packet::Swim(data).encode()));
    }

    fn submit_after(&mut self, timer: Timer<GossipId>, after: Duration) {
        self.timers.set(timer, self.now + after);
    }
}

fn address_of(node: &GossipId) -> SocketAddr {
    node.id().gossip
}

/// Logs at debug level, because foca routinely rejects stale, foreign and malformed packets.
fn log_error(what: &'static str, peer: SocketAddr, outcome: Result<(), foca::Error>) {
    if let Err(error) = outcome {
        tracing::debug!(%peer, what, %error, "gossip operation failed");
    }
}
