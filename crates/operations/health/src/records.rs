//! The health check for stored tokens and records of withdrawn results (distrust cutoffs and
//! shortcut bans) that another program has deleted, such as a lifecycle rule. Unlike cache entries,
//! no build can recreate them.

use std::{sync::Arc, time::Duration};

use bbb_distrust::Distrust;
use tokio::time::{Instant, sleep};

use super::{NodeHealth, kinds::RECORDS_DELETED};

/// Frequent checks are cheap: they send bucket requests only while a cutoff or a ban exists.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// How long the finding stays after the last loss.
const REPORT_FOR: Duration = Duration::from_hours(24);

/// Reports until the future is dropped.
pub(super) async fn watch(distrust: Arc<Distrust>, health: NodeHealth) {
    let mut report_until = Instant::now();
    loop {
        sleep(CHECK_EVERY).await;
        let mut losses = distrust.shortcut_bans.take_losses().await;
        losses.extend(distrust.restore_if_deleted().await);
        losses.extend(distrust.writers.take_losses());
        for loss in &losses {
            tracing::warn!(
                id = "record_deleted",
                loss,
                "A stored record was deleted by another program; stop that lifecycle rule or clean-up job, and create lost tokens again"
            );
        }
        let cause = match losses.as_slice() {
            [] if Instant::now() < report_until => continue,
            [] => None,
            [only] => Some(only.clone()),
            [first, others @ ..] => Some(format!("{first}; the log names {} more", others.len())),
        };
        if cause.is_some() {
            report_until = Instant::now() + REPORT_FOR;
        }
        health.report(&RECORDS_DELETED, cause);
    }
}
