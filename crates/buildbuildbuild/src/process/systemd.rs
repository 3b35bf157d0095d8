//! Notifies systemd when the node is ready and when it stops, and feeds its watchdog
//! (`sd_notify(3)`).
//!
//! Without `NOTIFY_SOCKET` all of this does nothing.

use std::{convert::Infallible, time::Duration};

use bbb_lifecycle::TaskGroup;
use sd_notify::NotifyState;
use tokio::time::sleep;

use crate::node::scheduler_handle::SchedulerHandle;

/// How often a start that is still in progress asks for more time.
const EXTEND_EVERY: Duration = Duration::from_secs(20);

/// Keeps systemd from ending a start that takes long. Never returns.
pub(crate) async fn extend_start() -> Infallible {
    loop {
        sleep(EXTEND_EVERY).await;
        notify(NotifyState::ExtendTimeoutUsec(3 * EXTEND_EVERY.as_micros() as u32));
    }
}

/// Reports that the start is over, and feeds the watchdog until `tasks` stops. An external worker
/// has no `scheduler`.
pub(crate) fn notify_ready(scheduler: Option<SchedulerHandle>, tasks: &TaskGroup) {
    notify(NotifyState::Ready);
    let mut timeout_us = 0;
    if !sd_notify::watchdog_enabled(/* unset_env */ false, &mut timeout_us) {
        return;
    }
    tasks.spawn_until_stop("watchdog", async move {
        loop {
            // This answers only if the runtime and the task that holds the node's operations
            // are alive. If either hangs, the watchdog is not fed, and systemd ends the node.
            if let Some(scheduler) = &scheduler {
                scheduler.local_work().await;
            }
            notify(NotifyState::Watchdog);
            sleep(Duration::from_micros(timeout_us) / 4).await;
        }
    });
}

/// Reports that the drain has begun.
pub(crate) fn notify_stopping() {
    notify(NotifyState::Stopping);
}

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(/* unset_env */ false, &[state]) {
        tracing::warn!(%error, "Failed to notify the service manager; it may restart the node. Check NOTIFY_SOCKET, and unset it if systemd does not manage this process");
    }
}
