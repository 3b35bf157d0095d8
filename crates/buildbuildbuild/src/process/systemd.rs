//! Notifies systemd when the node is ready and when it stops, and feeds its watchdog
//! (`sd_notify(3)`).
//!
//! Without `NOTIFY_SOCKET` all of this does nothing.

use std::{convert::Infallible, time::Duration};

use bbb_lifecycle::TaskGroup;
use bbb_node_rpc::work::SchedulerHandle;
use bbb_worker::MAX_CALL_WAIT;
use sd_notify::NotifyState;
use tokio::time::sleep;

/// How often a start that is still in progress asks for more time.
const EXTEND_EVERY: Duration = Duration::from_secs(20);

/// How often a stop that waits for calls asks for more time.
const ANNOUNCE_EVERY: Duration = Duration::from_millis(500);

/// How much longer than `--drain_timeout` the rest of a stop may take.
const STOP_MARGIN: Duration = Duration::from_secs(65);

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
    let Some(timeout) = sd_notify::watchdog_enabled() else { return };
    tasks.spawn_until_stop("watchdog", async move {
        loop {
            // This answers only if the runtime and the task that holds the node's operations
            // are alive. If either hangs, the watchdog is not fed, and systemd ends the node.
            if let Some(scheduler) = &scheduler {
                scheduler.local_work().await;
            }
            notify(NotifyState::Watchdog);
            sleep(timeout / 4).await;
        }
    });
}

/// Says what a stop waits for, in the log and in `systemctl status`, and keeps systemd from ending
/// the process meanwhile. `awaited` describes the calls of `run`, if there are any. Never returns.
pub(crate) async fn announce_wait_for_calls(
    drain_timeout: Duration,
    awaited: impl Fn() -> Option<String>,
) -> Infallible {
    // The drain follows the wait, and must have all of its time.
    let extension = drain_timeout.saturating_add(STOP_MARGIN);
    let extension_us = u32::try_from(extension.as_micros()).unwrap_or(u32::MAX);
    let mut announced = None;
    loop {
        sleep(ANNOUNCE_EVERY).await;
        let calls = awaited();
        if calls.is_some() {
            notify(NotifyState::ExtendTimeoutUsec(extension_us));
        }
        if let Some(calls) = calls.as_ref().filter(|_| calls != announced) {
            let minutes = MAX_CALL_WAIT.as_secs() / 60;
            let status = format!("Waiting up to {minutes} minutes for calls of run: {calls}");
            tracing::info!("{status}. A second signal stops the process at once");
            notify(NotifyState::Status(&status));
        }
        announced = calls;
    }
}

/// Reports that the drain has begun.
pub(crate) fn notify_stopping() {
    notify(NotifyState::Stopping);
    notify(NotifyState::Status(""));
}

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(
            id = "notify_failed", %error,
            "Failed to notify the service manager; it may restart the node. Check NOTIFY_SOCKET, and unset it if systemd does not manage this process"
        );
    }
}
