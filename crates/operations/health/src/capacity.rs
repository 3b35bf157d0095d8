//! The health check for a node whose clients come near its limit of connections or waiting actions,
//! or near that of its scheduler.

use std::{sync::Arc, time::Duration};

use bbb_port::Admission;
use bbb_sync::lock;
use tokio::time::{Instant, sleep};

use super::{NodeHealth, kinds::NEAR_LIMIT};

const SAMPLE_EVERY: Duration = Duration::from_secs(1);
const NEAR_PERCENT: usize = 80;
/// How long the finding outlasts a peak, so that it does not come and go with each build.
const REPORT_FOR: Duration = Duration::from_mins(5);

/// Reports until the future is dropped.
pub(super) async fn watch(admission: Arc<Admission>, max_scheduled: usize, health: NodeHealth) {
    let Admission { busy_connections, operations, .. } = &*admission;
    let mut report_until = Instant::now();
    loop {
        sleep(SAMPLE_EVERY).await;
        let limited = [
            (busy_connections.used(), busy_connections.limit(), "busy connections"),
            (operations.used(), operations.limit(), "waiting actions"),
            (
                lock(&health.fleet).scheduled_here,
                max_scheduled,
                "actions in the leader's scheduler",
            ),
        ];
        let cause = limited.into_iter().find_map(|(used, limit, what)| {
            (used * 100 >= limit * NEAR_PERCENT)
                .then(|| format!("clients recently had {used} {what}, and the limit is {limit}"))
        });
        if cause.is_some() {
            report_until = Instant::now() + REPORT_FOR;
        } else if Instant::now() < report_until {
            continue;
        }
        health.report(&NEAR_LIMIT, cause);
    }
}
