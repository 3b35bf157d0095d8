//! Holds back a node's lookups and writes until it has met the other nodes: at its start, and after
//! its process was paused for so long that announcements have timed out. Otherwise it would miss
//! their pending writes, and serve the results that those replace.
//!
//! Each node that is met names the nodes that it knows. Of two nodes that start together, the later
//! one thus learns of the earlier.

use std::{collections::BTreeSet, time::Duration};

use bbb_membership::{ClusterView, MemberId};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use crate::proto::IntroduceResponse;

/// The timeout of an announcement.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Holds nothing until [`Self::begin`] or [`Self::tick`] is called.
#[derive(Default)]
pub(crate) struct Meeting(watch::Sender<State>);

#[derive(Default)]
struct State {
    /// `None` once the node has met the others.
    progress: Option<Progress>,
    /// When the process was last seen to run.
    ticked: Option<Instant>,
}

struct Progress {
    began: Instant,
    /// The nodes that have answered an introduction since then.
    met: BTreeSet<String>,
    /// The nodes that those know.
    named: BTreeSet<String>,
    /// Whether this node or one of those has been running, and so knows all nodes.
    has_all_names: bool,
}

impl Meeting {
    /// The longest wait for the others. Some of them may be down.
    pub(crate) const MAX_WAIT: Duration = Duration::from_secs(5);

    pub(crate) const TICK_EVERY: Duration = Duration::from_millis(250);

    pub(crate) fn begin(&self) {
        self.0.send_modify(|state| state.progress = Some(Progress::new(false)));
    }

    /// Notes that the process runs. Returns whether it was paused, which begins a meeting.
    pub(crate) fn tick(&self) -> bool {
        let mut begins = false;
        self.0.send_modify(|state| {
            begins = state.was_paused() && state.progress.is_none();
            state.ticked = Some(Instant::now());
            if begins {
                state.progress = Some(Progress::new(true));
            }
        });
        begins
    }

    pub(crate) fn end(&self) {
        self.0.send_modify(|state| {
            *state = State { progress: None, ticked: state.ticked.map(|_| Instant::now()) };
        });
    }

    /// Also true between a pause and the next tick.
    pub(crate) fn is_running(&self) -> bool {
        self.0.borrow().is_running()
    }

    pub(crate) async fn ended(&self) {
        if self.is_running() {
            let mut states = self.0.subscribe();
            let ended = async { states.wait_for(|state| !state.is_running()).await.is_ok() };
            let _ = Box::pin(timeout(Self::MAX_WAIT, ended)).await;
        }
    }

    /// Records a node's answer to the introduction that began at `asked`.
    pub(crate) fn record(&self, node: &MemberId, asked: Instant, response: &IntroduceResponse) {
        self.0.send_modify(|state| {
            if let Some(progress) =
                state.progress.as_mut().filter(|progress| progress.began <= asked)
            {
                progress.met.insert(node.name.to_string());
                progress.named.extend(response.known_nodes.iter().cloned());
                progress.has_all_names |= !response.is_meeting && !response.known_nodes.is_empty();
            }
        });
    }

    /// Whether this node has met every node. `sees_all_listed` says that `view` has as many members
    /// as the list in the bucket.
    pub(crate) fn has_met_all(&self, view: &ClusterView, sees_all_listed: bool) -> bool {
        let state = self.0.borrow();
        let Some(Progress { met, named, has_all_names, .. }) = &state.progress else { return true };
        let members: BTreeSet<&str> =
            view.members().iter().map(|member| &*member.id.name).collect();
        (*has_all_names || sees_all_listed)
            && named.iter().all(|name| members.contains(name.as_str()))
            && view.others().all(|member| met.contains(&*member.id.name))
    }
}

impl State {
    fn was_paused(&self) -> bool {
        self.ticked.is_some_and(|at| at.elapsed() >= MAX_PAUSE)
    }

    fn is_running(&self) -> bool {
        self.progress.is_some() || self.was_paused()
    }
}

impl Progress {
    fn new(has_all_names: bool) -> Self {
        Self { began: Instant::now(), met: BTreeSet::new(), named: BTreeSet::new(), has_all_names }
    }
}
