//! Logs that another live node has this node's name. The gossip task calls it on each tick. The
//! cluster admits only the node that started later.

use std::time::Duration;

use crate::MemberId;

/// The grace period before a name conflict is logged. The other node may be a previous process that
/// has not been declared dead yet.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The interval between log lines about a conflict.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// When the conflict began and when it was last logged.
#[derive(Debug, Default)]
pub(super) struct NameConflicts {
    since: Option<Duration>,
    last_logged: Option<Duration>,
}

impl NameConflicts {
    /// Logs a lasting conflict with the live nodes in `same_name`.
    pub(super) fn report<'a>(
        &mut self,
        me: &MemberId,
        mut same_name: impl Iterator<Item = &'a MemberId>,
        now: Duration,
    ) {
        let Some(other) = same_name.next() else {
            self.since = None;
            return;
        };
        let since = *self.since.get_or_insert(now);
        let may_log = self.last_logged.is_none_or(|then| now.saturating_sub(then) >= LOG_INTERVAL);
        if now.saturating_sub(since) < GRACE_PERIOD || !may_log {
            return;
        }
        self.last_logged = Some(now);
        // Ids of the same name are ordered by the time at which the node started or rejoined.
        if other > me {
            tracing::error!(
                id = "name_taken",
                name = %me.name, rival = %other.gossip,
                "Another node has this node's name and started later: the cluster counts it as the member and leaves \
                 this one out. Give each node its own --node_name, or stop one of them",
            );
        } else {
            tracing::warn!(
                id = "name_disputed",
                name = %me.name, rival = %other.gossip,
                "Another node has this node's name and started earlier: the cluster leaves it out. Give each node its \
                 own --node_name, or stop one of them",
            );
        }
    }
}
