//! The health check for a node whose clients come near its limit of connections or waiting actions.

use std::{sync::Arc, time::Duration};

use bbb_port::Admission;
use tokio::time::{Instant, sleep};

use super::{NodeHealth, kinds::NEAR_LIMIT};

const SAMPLE_EVERY: Duration = Duration::from_secs(1);
const NEAR_PERCENT: usize = 80;
/// How long the finding outlasts a peak, so that it does not come and go with each build.
const REPORT_FOR: Duration = Duration::from_mins(5);

/// Reports until the future is dropped.
pub(super) async fn watch(admission: Arc<Admission>, health: NodeHealth) {
    let limited = [
        (&admission.busy_connections, "busy connections"),
        (&admission.operations, "waiting actions"),
    ];
    let mut report_until = Instant::now();
    loop {
        sleep(SAMPLE_EVERY).await;
        let cause = limited.iter().find_map(|(usage, what)| {
            let (used, limit) = (usage.used(), usage.limit());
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
