//! Subscriptions to the state of an operation. The owner of the state learns when one ends, and
//! why.

use std::sync::{Arc, Mutex, Weak};

use bbb_sync::lock;
use tokio::sync::{Notify, watch};

use crate::{OperationId, OperationState};

/// Why an operation has no watcher. In both cases it can be found for another minute, and is then
/// cancelled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Absence {
    /// The client polls, or the node that served it is gone. The operation continues as usual.
    #[default]
    MayReturn,
    /// The client's stream has ended, as after Ctrl-C. The operation does not start, and gives up
    /// its slot to other work.
    Left,
}

/// A subscription to an operation's state. The operation is cancelled some time after its last
/// watch is dropped.
#[derive(Debug)]
pub struct Watch {
    states: watch::Receiver<Arc<OperationState>>,
    /// Declared after `states`, so that the owner no longer counts this receiver when it learns of
    /// the drop.
    notice: DropNotice,
}

#[derive(Debug)]
struct DropNotice {
    id: OperationId,
    absence: Absence,
    dropped_watches: Weak<DroppedWatches>,
}

/// Collects the operation ids of dropped watches, one entry per watch.
#[derive(Debug, Default)]
pub struct DroppedWatches {
    dropped: Mutex<Vec<(OperationId, Absence)>>,
    left: Notify,
}

impl Watch {
    /// Creates a watch that records its operation id in `dropped_watches` when it is dropped.
    pub fn new(
        states: watch::Receiver<Arc<OperationState>>,
        dropped_watches: &Arc<DroppedWatches>,
    ) -> Self {
        let id = states.borrow().id;
        let notice = DropNotice {
            id,
            absence: Absence::MayReturn,
            dropped_watches: Arc::downgrade(dropped_watches),
        };
        Self { states, notice }
    }

    /// Sets what dropping this watch means. The default is [`Absence::MayReturn`].
    pub fn on_drop(&mut self, absence: Absence) {
        self.notice.absence = absence;
    }

    /// Returns the current state and marks it as seen.
    pub fn current(&mut self) -> Arc<OperationState> {
        let state = Arc::clone(&self.states.borrow_and_update());
        if state.stage.is_completed() {
            // Spares the owner a wake-up for each finished operation.
            self.notice.absence = Absence::MayReturn;
        }
        state
    }

    /// Waits for a change and returns the latest state, skipping intermediate ones. Returns `None`
    /// if the operation was forgotten or the scheduler is gone.
    pub async fn changed(&mut self) -> Option<Arc<OperationState>> {
        self.states.changed().await.ok()?;
        Some(self.current())
    }
}

impl Drop for DropNotice {
    fn drop(&mut self) {
        let Some(dropped_watches) = self.dropped_watches.upgrade() else { return };
        lock(&dropped_watches.dropped).push((self.id, self.absence));
        if self.absence == Absence::Left {
            dropped_watches.left.notify_one();
        }
    }
}

impl DroppedWatches {
    /// Takes the entries collected since the last call, oldest first.
    pub fn take_dropped(&self) -> Vec<(OperationId, Absence)> {
        std::mem::take(&mut lock(&self.dropped))
    }

    /// Resolves when a watch was dropped with [`Absence::Left`], which should be handled at once.
    /// Cancel-safe.
    pub async fn client_left(&self) {
        self.left.notified().await;
    }
}
