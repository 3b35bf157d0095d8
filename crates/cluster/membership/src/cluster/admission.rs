//! Decides which live nodes (alive according to gossip) are members, and when to contact them.
//! Pure; `introduction_task.rs` drives it.
//!
//! A live node becomes a member after a successful introduction: a handshake that checks the bucket
//! and exchanges properties. An unreachable member is dropped only after [`DROP_AFTER`], because
//! gossip still considers it alive.
//!
//! A node repeats about one introduction a second, whatever the number of members. Urgent changes,
//! such as the start of a drain, are sent at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    time::Duration,
};

use bbb_sync::Backoff;

use crate::{IntroduceError, Member, MemberId, MemberProperties, SMALL_CLUSTER_PAUSE};

/// The shortest pause between two introductions to a member.
const MIN_PAUSE: Duration = Duration::from_secs(4);

/// The longest pause between introductions to one member grows by this with each live node, which
/// keeps their total rate constant.
const PAUSE_PER_NODE: Duration = Duration::from_secs(2);

/// The backoff for an unreachable node.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));

/// The retry interval for a refused node, whose operator may have fixed its configuration.
const REFUSED_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// How long a live member may be unreachable before it is dropped.
const DROP_AFTER: Duration = Duration::from_secs(30);

/// How long a non-member may be unreachable before a warning is logged.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// How many introductions run at a time.
const MAX_INTRODUCTIONS: usize = 32;

/// The admission state of all live nodes. `now` is measured from the same origin in all calls.
#[derive(Debug, Default)]
pub(super) struct Admission {
    nodes: BTreeMap<MemberId, LiveNode>,
}

#[derive(Debug)]
struct LiveNode {
    /// The latest properties. `None` unless the node is a member.
    properties: Option<MemberProperties>,
    /// The time of the last successful introduction, or of discovery.
    last_success: Duration,
    /// The time of the next introduction.
    due: Duration,
    /// The maximum interval that the last introduction announced to this node.
    longest_pause: Duration,
    /// Consecutive failures to reach the node.
    failures: u32,
    is_in_flight: bool,
    /// Whether our properties changed after the running introduction was sent.
    sent_stale_properties: bool,
    /// Whether the refusal or unreachability has been logged.
    is_failure_logged: bool,
    /// The last error, once the node has been unreachable for longer than its grace period.
    lasting_error: Option<String>,
    /// Why the last introduction was refused.
    refusal: Option<String>,
}

impl Admission {
    /// Replaces the set of live nodes.
    pub(super) fn set_live(&mut self, live: &[MemberId], now: Duration) {
        let live = BTreeSet::from_iter(live);
        self.nodes.retain(|id, _| live.contains(id));
        for id in live {
            self.nodes.entry(id.clone()).or_insert_with(|| LiveNode::new(now));
        }
    }

    /// The longest time from an introduction that begins now to the next one.
    pub(super) fn longest_pause(&self) -> Duration {
        (PAUSE_PER_NODE * self.nodes.len() as u32).max(SMALL_CLUSTER_PAUSE)
    }

    /// Returns the nodes to contact now. A node is not returned again until
    /// [`introduced`](Self::introduced) is called for it.
    pub(super) fn take_due(&mut self, now: Duration) -> Vec<MemberId> {
        let running = self.nodes.values().filter(|node| node.is_in_flight).count();
        let longest_pause = self.longest_pause();
        let idle = self.nodes.iter_mut().filter(|(_, node)| !node.is_in_flight);
        let mut due: Vec<_> = idle.filter(|(_, node)| node.due <= now).collect();
        due.sort_by_key(|(_, node)| node.due);
        due.truncate(MAX_INTRODUCTIONS.saturating_sub(running));
        for (_, node) in &mut due {
            node.is_in_flight = true;
            node.longest_pause = longest_pause;
        }
        due.into_iter().map(|(id, _)| id.clone()).collect()
    }

    /// When the next introduction is due. `None` if none is pending or the concurrency limit is
    /// reached.
    pub(super) fn next_due(&self) -> Option<Duration> {
        let is_full =
            self.nodes.values().filter(|node| node.is_in_flight).count() >= MAX_INTRODUCTIONS;
        self.nodes.values().filter(|node| !node.is_in_flight && !is_full).map(|node| node.due).min()
    }

    /// Records the result of an introduction. `jitter`, between 0 and 1, spreads out the refreshes.
    pub(super) fn introduced(
        &mut self,
        id: &MemberId,
        outcome: Result<MemberProperties, IntroduceError>,
        now: Duration,
        jitter: f64,
    ) {
        let Some(node) = self.nodes.get_mut(id) else { return };
        node.is_in_flight = false;
        node.lasting_error = None;
        node.refusal = None;
        match outcome {
            Ok(properties) => node.admit(id, properties, now, jitter),
            Err(IntroduceError::Unreachable(error)) => node.record_failure(id, &*error, now),
            Err(IntroduceError::Refused(reason)) => {
                if !node.is_failure_logged || node.properties.is_some() {
                    tracing::error!(
                        id = "foreign_node", node = %id, port = %id.port, %reason,
                        "Refused a node that does not belong to this cluster; remove the reason, or give the node another --cluster_name"
                    );
                }
                node.is_failure_logged = true;
                node.properties = None;
                node.refusal = Some(reason);
                node.due = now + REFUSED_RETRY_INTERVAL;
            }
        }
        if std::mem::take(&mut node.sent_stale_properties) {
            node.due = now;
        }
    }

    /// Records the properties from a node's incoming introduction. A non-member becomes due
    /// immediately.
    pub(super) fn update_properties(
        &mut self,
        id: &MemberId,
        properties: MemberProperties,
        now: Duration,
    ) {
        let Some(node) = self.nodes.get_mut(id) else { return };
        match &mut node.properties {
            // Leave `last_success` unchanged: an incoming call does not prove that we can reach the
            // node.
            Some(known) => *known = properties,
            None => node.due = node.due.min(now),
        }
    }

    /// Makes all nodes due, to send them our changed properties.
    pub(super) fn make_all_due(&mut self, now: Duration) {
        self.nodes.values_mut().for_each(|node| node.make_due(now));
    }

    /// Makes one node due, unless it is being retried already.
    pub(super) fn make_due(&mut self, id: &MemberId, now: Duration) {
        if let Some(node) = self.nodes.get_mut(id).filter(|node| node.is_answering()) {
            node.make_due(now);
        }
    }

    /// Schedules a refresh of each member for when its properties are [`SMALL_CLUSTER_PAUSE`] old.
    pub(super) fn make_stale_due(&mut self, now: Duration) {
        for node in self.nodes.values_mut().filter(|node| node.is_answering()) {
            node.due = node.due.min(now.max(node.last_success + SMALL_CLUSTER_PAUSE));
        }
    }

    /// See [`ClusterView::unreachable`](crate::ClusterView::unreachable).
    pub(super) fn unreachable(&self) -> impl Iterator<Item = (MemberId, String)> {
        self.nodes.iter().filter_map(|(id, node)| Some((id.clone(), node.lasting_error.clone()?)))
    }

    /// See [`ClusterView::refused`](crate::ClusterView::refused).
    pub(super) fn refused(&self) -> impl Iterator<Item = (MemberId, String)> {
        self.nodes.iter().filter_map(|(id, node)| Some((id.clone(), node.refusal.clone()?)))
    }

    pub(super) fn members(&self) -> impl Iterator<Item = Member> {
        self.nodes.iter().filter_map(|(id, node)| {
            Some(Member { id: id.clone(), properties: node.properties.clone()? })
        })
    }
}

/// Formats an error with its root cause, omitting the redundant causes in between.
fn with_root_cause(error: &(dyn Error + Send + Sync + 'static)) -> String {
    let mut root: &dyn Error = error;
    while let Some(source) = root.source() {
        root = source;
    }
    let outer = error.to_string();
    let cause = root.to_string();
    if outer == cause { outer } else { format!("{outer}: {cause}") }
}

impl LiveNode {
    const fn new(now: Duration) -> Self {
        Self {
            properties: None,
            last_success: now,
            due: now,
            longest_pause: SMALL_CLUSTER_PAUSE,
            failures: 0,
            is_in_flight: false,
            sent_stale_properties: false,
            is_failure_logged: false,
            lasting_error: None,
            refusal: None,
        }
    }

    /// Whether the node is neither unreachable nor refused. Otherwise it keeps its retry schedule.
    const fn is_answering(&self) -> bool {
        self.failures == 0 && !self.is_failure_logged
    }

    fn make_due(&mut self, now: Duration) {
        self.due = self.due.min(now);
        // A running introduction carries the old properties.
        self.sent_stale_properties = self.is_in_flight;
    }

    fn admit(&mut self, id: &MemberId, properties: MemberProperties, now: Duration, jitter: f64) {
        if self.properties.is_none() {
            tracing::info!(member = %id, port = %id.port, version = properties.version, "Member joined");
        }
        self.properties = Some(properties);
        self.last_success = now;
        self.due = now + MIN_PAUSE + self.longest_pause.saturating_sub(MIN_PAUSE).mul_f64(jitter);
        self.failures = 0;
        self.is_failure_logged = false;
    }

    /// Records a failed introduction.
    fn record_failure(
        &mut self,
        id: &MemberId,
        error: &(dyn Error + Send + Sync + 'static),
        now: Duration,
    ) {
        if self.failures == 0 {
            // In a large cluster the last success can be long ago. That regular interval must not
            // use up the grace period.
            self.last_success = self.last_success.max(now.saturating_sub(SMALL_CLUSTER_PAUSE));
        }
        self.due = now + BACKOFF.delay(self.failures);
        self.failures = self.failures.saturating_add(1);
        let grace_period = if self.properties.is_some() { DROP_AFTER } else { WARN_AFTER };
        let error = with_root_cause(error);
        if now.saturating_sub(self.last_success) < grace_period {
            tracing::debug!(node = %id, error, "Handshake with a node failed");
            return;
        }
        self.properties = None;
        self.lasting_error = Some(error.clone());
        if !self.is_failure_logged {
            self.is_failure_logged = true;
            tracing::warn!(
                id = "node_not_admitted",
                node = %id, port = %id.port, error,
                "Node not admitted: it gossips, but its port gave no answer for {grace_period:?}. \
                 Check its --listen, that firewalls allow TCP to it, and that no proxy terminates TLS",
            );
        }
    }
}

#[cfg(test)]
mod tests;
