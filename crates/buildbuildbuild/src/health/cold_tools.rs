//! Reports the tools that have lately given a wrong result as persistent workers.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::{NodeHealth, UPDATE_EVERY, findings::advertises, kinds::COLD_TOOL};
use crate::distrust::ColdTools;

/// A tool stays cold, but the finding ends, because new builds are right.
const REPORT_FOR: Duration = Duration::from_hours(24);

/// How many tools the cause names.
const MAX_NAMED: usize = 3;

/// Reports until the future is dropped.
pub(super) async fn watch(tools: Arc<ColdTools>, health: NodeHealth) {
    loop {
        sleep(UPDATE_EVERY).await;
        let is_advertised = health.view().is_some_and(|view| {
            view.others().any(|member| advertises(&member.properties.load, &COLD_TOOL))
        });
        if is_advertised && !health.has(&COLD_TOOL) {
            tools.refresh_if_old().await;
        }
        let named = tools.describe(REPORT_FOR).into_iter().take(MAX_NAMED);
        health.report(&COLD_TOOL, named.reduce(|all, one| format!("{all}; {one}")));
    }
}
