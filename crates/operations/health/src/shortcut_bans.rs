//! Raises a health finding for a day after a persistent worker or reuse was banned for a wrong
//! result, because earlier builds may have used such results.

use std::{sync::Arc, time::Duration};

use bbb_distrust::{Shortcut, ShortcutBans};
use tokio::time::sleep;

use super::{
    NodeHealth, UPDATE_EVERY,
    findings::advertises,
    kinds::{COLD_TOOL, WRONG_REUSE},
};

/// The ban is permanent, but the finding ends, because new builds are correct.
const REPORT_FOR: Duration = Duration::from_hours(24);

/// How many bans the cause names.
const MAX_NAMED: usize = 3;

/// Reports until the future is dropped.
pub(super) async fn watch(bans: Arc<ShortcutBans>, health: NodeHealth) {
    loop {
        sleep(UPDATE_EVERY).await;
        for (shortcut, kind) in
            [(Shortcut::PersistentWorker, &COLD_TOOL), (Shortcut::Reuse, &WRONG_REUSE)]
        {
            let is_advertised = health.view().is_some_and(|view| {
                view.others().any(|member| advertises(&member.properties.load, kind))
            });
            // Another member gossips a finding that this node lacks, so load its ban. An idle node
            // would not read the list otherwise.
            if is_advertised && !health.has(kind) {
                bans.refresh_if_old().await;
            }
            let causes = bans.describe(shortcut, REPORT_FOR).into_iter().take(MAX_NAMED);
            health.report(kind, causes.reduce(|all, one| format!("{all}; {one}")));
        }
    }
}
