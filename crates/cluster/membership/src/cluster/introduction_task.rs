//! The task that runs introductions (the handshake between nodes) with the nodes that gossip
//! considers alive, and publishes the [`ClusterView`]. [`Admission`] makes its decisions.

use std::{future::Future, pin::Pin, sync::Arc, time::Duration};

use bbb_lifecycle::Stop;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    sync::{mpsc, watch},
    time::{self, Instant, MissedTickBehavior},
};

use super::{INTRODUCTION_TIMEOUT, LiveNodes, OwnProperties, admission::Admission};
use crate::{
    ClusterView, Introduce, IntroduceError, Member, MemberAlerts, MemberId, MemberLoad,
    MemberProperties,
};

/// The minimum interval between view updates that only change load.
const LOAD_INTERVAL: Duration = Duration::from_secs(1);

/// An introduction in flight.
type Introduction =
    Pin<Box<dyn Future<Output = (MemberId, Result<MemberProperties, IntroduceError>)> + Send>>;

/// A message from the membership handle to the task.
#[derive(Debug)]
pub(super) enum IntroductionEvent {
    /// The properties from an incoming introduction.
    Properties(MemberId, Box<MemberProperties>),
    /// An introduction to this node is needed.
    Introduce(MemberId),
    /// The members' loads were read, so stale ones should be refreshed.
    LoadsRead,
}

/// The state whose changes are sent to all members without waiting for the regular interval.
#[derive(PartialEq)]
struct UrgentState {
    /// Increases when this node rejoins after being declared down.
    generation: u64,
    /// The version of the other data that introductions carry; see [`Introduce::revision`].
    revision: u64,
    /// One bit for each kind of health finding.
    findings: u64,
    has_bucket_faults: bool,
    is_unfit: bool,
    /// The fingerprint of the policy file.
    policy: Option<u64>,
    alerts: Arc<MemberAlerts>,
}

/// The inputs and the output of the task.
pub(super) struct IntroductionTask {
    pub(super) live: watch::Receiver<Arc<LiveNodes>>,
    pub(super) introduction_events: mpsc::Receiver<IntroductionEvent>,
    pub(super) is_leaving: watch::Receiver<bool>,
    /// Set once the introductions that say so have ended.
    pub(super) has_announced_leaving: watch::Sender<bool>,
    pub(super) introduce: Arc<dyn Introduce>,
    pub(super) own_properties: OwnProperties,
    pub(super) view: watch::Sender<Arc<ClusterView>>,
    pub(super) start: Instant,
}

impl IntroductionTask {
    /// Introduces until gossip ends or the node is stopped.
    pub(super) async fn run(mut self, stop: Stop) {
        let mut admission = Admission::default();
        let mut running: FuturesUnordered<Introduction> = FuturesUnordered::new();
        let mut load = time::interval(LOAD_INTERVAL);
        load.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut announced = self.urgent_state(&self.me());
        let mut is_leaving = false;
        loop {
            let due = admission.next_due().map(|due| self.start + due);
            let mut is_load_due = false;
            tokio::select! {
                () = stop.requested() => return,
                changed = self.live.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let live = Arc::clone(&self.live.borrow_and_update());
                    admission.set_live(&live.others, self.start.elapsed());
                }
                Some((id, outcome)) = running.next() => {
                    admission.introduced(&id, outcome, self.start.elapsed(), rand::random());
                }
                Some(event) = self.introduction_events.recv() => apply(event, &mut admission, self.start.elapsed()),
                Ok(()) = self.is_leaving.changed() => {
                    is_leaving = true;
                    admission.make_all_due(self.start.elapsed());
                }
                _ = load.tick() => is_load_due = true,
                () = until(due) => {}
            }
            let me = self.me();
            if is_load_due && announced != self.urgent_state(&me) {
                announced = self.urgent_state(&me);
                admission.make_all_due(self.start.elapsed());
            }
            for id in admission.take_due(self.start.elapsed()) {
                running.push(self.introduction(me.clone(), id, admission.longest_pause()));
            }
            if is_leaving && running.is_empty() {
                self.has_announced_leaving.send_replace(true);
            }
            let view = ClusterView::new(me, admission.members()).with_refused(admission.refused());
            self.publish(view.with_unreachable(admission.unreachable()), is_load_due);
        }
    }

    /// This node as advertised to others.
    fn me(&self) -> Member {
        let mut properties = (self.own_properties)();
        properties.is_leaving |= *self.is_leaving.borrow();
        Member { id: self.live.borrow().me.clone(), properties }
    }

    fn urgent_state(&self, me: &Member) -> UrgentState {
        let MemberLoad { findings, bucket_faults, policy, .. } = me.properties.load;
        UrgentState {
            generation: me.id.generation,
            revision: self.introduce.revision(),
            findings,
            has_bucket_faults: bucket_faults > 0,
            is_unfit: me.properties.unfit.is_some(),
            policy,
            alerts: Arc::clone(&me.properties.alerts),
        }
    }

    fn introduction(&self, me: Member, id: MemberId, longest_pause: Duration) -> Introduction {
        let introduce = Arc::clone(&self.introduce);
        Box::pin(async move {
            let call = introduce.introduce(&me, &id, longest_pause);
            let outcome = time::timeout(INTRODUCTION_TIMEOUT, call).await;
            let outcome =
                outcome.unwrap_or_else(|elapsed| Err(IntroduceError::Unreachable(elapsed.into())));
            (id, outcome)
        })
    }

    /// Publishes the view if it changed. Load changes count only with `is_load_due`.
    fn publish(&self, view: ClusterView, is_load_due: bool) {
        self.view.send_if_modified(|known| {
            // This logs the members that are gone. A view that lacks a member is always published,
            // so no departure is logged twice.
            let view = view.with_departures_since(known);
            let is_due =
                if is_load_due { **known != view } else { differs_in_more_than_load(known, &view) };
            if is_due {
                *known = Arc::new(view);
            }
            is_due
        });
    }
}

fn apply(event: IntroductionEvent, admission: &mut Admission, now: Duration) {
    match event {
        IntroductionEvent::Properties(id, properties) => {
            admission.update_properties(&id, *properties, now);
        }
        IntroductionEvent::Introduce(id) => admission.make_due(&id, now),
        IntroductionEvent::LoadsRead => admission.make_stale_due(now),
    }
}

/// Whether the change must be published immediately.
fn differs_in_more_than_load(a: &ClusterView, b: &ClusterView) -> bool {
    let without_load = |member: &Member| Member {
        properties: MemberProperties { load: MemberLoad::default(), ..member.properties.clone() },
        ..member.clone()
    };
    a.me() != b.me()
        || a.members().len() != b.members().len()
        || a.members()
            .iter()
            .zip(b.members())
            .any(|(a, b)| a != b && without_load(a) != without_load(b))
}

/// Sleeps until `moment`, or forever if it is `None`.
async fn until(moment: Option<Instant>) {
    match moment {
        Some(moment) => time::sleep_until(moment).await,
        None => std::future::pending().await,
    }
}
