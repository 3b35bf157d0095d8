//! Drives the [`Meeting`]: decides when a node that has started, or was paused, knows enough of the
//! others to serve the cache.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};

use super::PeerTier;
use crate::pending::Meeting;

/// The wait for a first answer, if nothing shows that other nodes exist.
const MAX_WAIT_ALONE: Duration = Duration::from_secs(2);

const CHECK_EVERY: Duration = Duration::from_millis(10);

impl PeerTier {
    /// Makes lookups and writes wait until [`Self::meet_others`] has returned.
    pub fn hold_lookups(&self) {
        self.writers.meeting.begin();
    }

    /// Whether lookups are held.
    pub fn is_meeting(&self) -> bool {
        self.writers.meeting.is_running()
    }

    /// Returns once this node has met all others, or has waited some seconds for them. `has_list`
    /// says whether it reads the list of members in the bucket.
    pub async fn meet_others(&self, has_list: bool) {
        let began = Instant::now();
        loop {
            let view = self.current_view();
            let lacks_listed = self.listed.exceed(&view);
            if self.writers.meeting.has_met_all(&view, has_list && !lacks_listed) {
                break;
            }
            let has_others = lacks_listed || !view.is_alone();
            if began.elapsed() >= if has_others { Meeting::MAX_WAIT } else { MAX_WAIT_ALONE } {
                let met = view.others().count();
                tracing::info!(
                    met,
                    "Stopped waiting for other nodes; lookups miss their pending writes until they join"
                );
                break;
            }
            sleep(CHECK_EVERY).await;
        }
        self.writers.meeting.end();
    }

    /// Meets the members again whenever this process was paused. Never returns. Stop it after all
    /// readers and writers.
    pub async fn meet_after_pauses(self: Arc<Self>) {
        loop {
            if self.writers.meeting.tick() {
                for member in self.current_view().others() {
                    self.writers.subscribers.introduce_again(&member.id);
                }
                self.meet_others(/* has_list */ false).await;
            }
            sleep(Meeting::TICK_EVERY).await;
        }
    }
}
