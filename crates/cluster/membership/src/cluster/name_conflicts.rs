//! Other nodes that claim this node's name.

use std::time::Duration;

use crate::MemberId;

/// The grace period before a name conflict is logged. The other node may be a previous process that
/// has not been declared dead yet.
const BORNE_FOR: Duration = Duration::from_secs(10);

/// The interval between log lines about a conflict.
const CALLED_OUT_EVERY: Duration = Duration::from_secs(60);

/// When the conflict began and when it was last logged.
#[derive(Debug, Default)]
pub(super) struct Rivals {
    since: Option<Duration>,
    called_out: Option<Duration>,
}

impl Rivals {
    /// Logs a lasting conflict with the live nodes in `rivals`.
    pub(super) fn report_conflicts<'a>(
        &mut self,
        me: &MemberId,
        mut rivals: impl Iterator<Item = &'a MemberId>,
        now: Duration,
    ) {
        let Some(rival) = rivals.next() else {
            self.since = None;
            return;
        };
        let since = *self.since.get_or_insert(now);
        let is_quiet =
            self.called_out.is_none_or(|then| now.saturating_sub(then) >= CALLED_OUT_EVERY);
        if now.saturating_sub(since) < BORNE_FOR || !is_quiet {
            return;
        }
        self.called_out = Some(now);
        if rival > me {
            tracing::error!(
                name = %me.name, rival = %rival.gossip,
                "Another node has this node's name and started later: the cluster counts it as the member and leaves \
                 this one out. Give each node its own --node_name, or stop one of them",
            );
        } else {
            tracing::warn!(
                name = %me.name, rival = %rival.gossip,
                "Another node has this node's name and started earlier: the cluster leaves it out. Give each node its \
                 own --node_name, or stop one of them",
            );
        }
    }
}
