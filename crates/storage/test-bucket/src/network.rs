//! One client's connection to the server. A request that was sent is executed even if the client
//! gives up on it.

use std::{future::pending, sync::Mutex, time::Duration};

use bbb_lifecycle::TaskGroup;
use bbb_sync::{lock, random};
use tokio::{
    sync::oneshot,
    time::{self, Instant},
};

use crate::request::Op;

/// How a connection behaves. Its random draws are those of [`bbb_sync::random`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    /// The time to the server and back for a read. A write takes twice as long.
    pub latency: Duration,
    /// One request in this many is slow, on either way.
    pub slow_one_in: u64,
    /// A slow request takes up to this much longer.
    pub slow: Duration,
    /// The client crashes before this many further requests are sent.
    pub crash_in: Option<u64>,
    /// After this many further requests, the client is paused for a time.
    pub pause: Option<(u64, Duration)>,
    /// The client neither sends nor receives anything before this time.
    pub paused_until: Option<Instant>,
    /// One delete in this many is throttled.
    pub throttled_one_in: u64,
}

#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) conditions: Mutex<Conditions>,
    requests: TaskGroup,
}

impl Default for Network {
    fn default() -> Self {
        Self { conditions: Mutex::default(), requests: TaskGroup::new("network") }
    }
}

impl Network {
    pub(crate) fn throttles(&self, op: Op) -> bool {
        let one_in = lock(&self.conditions).throttled_one_in;
        op == Op::Delete && one_in > 0 && random().is_multiple_of(one_in)
    }

    /// Without latency there is no network, and the request runs in the caller's task.
    pub(crate) async fn send<T: Send + 'static>(
        &self,
        op: Op,
        request: impl Future<Output = T> + Send + 'static,
    ) -> T {
        {
            let mut conditions = lock(&self.conditions);
            conditions.crash_in = conditions.crash_in.map(|count| count.saturating_sub(1));
            match conditions.pause.take() {
                Some((0, time)) => conditions.paused_until = Some(Instant::now() + time),
                pause => conditions.pause = pause.map(|(count, time)| (count - 1, time)),
            }
        }
        self.wait_until_running().await;
        let [there, back] = [self.delay(op), self.delay(op)];
        if (there + back).is_zero() {
            return request.await;
        }
        let (answer, answered) = oneshot::channel();
        self.requests.spawn("request", async move {
            time::sleep(there).await;
            let _client_left = answer.send(request.await);
        });
        let Ok(outcome) = answered.await else { unreachable!("the request has panicked") };
        time::sleep(back).await;
        self.wait_until_running().await;
        outcome
    }

    /// The time of one way.
    fn delay(&self, op: Op) -> Duration {
        let Conditions { latency, slow_one_in, slow, .. } = *lock(&self.conditions);
        let usual = if op.writes() { latency } else { latency / 2 };
        let is_slow = slow_one_in > 0 && random().is_multiple_of(slow_one_in);
        if is_slow { usual + slow * (random() % 100 + 1) as u32 / 100 } else { usual }
    }

    async fn wait_until_running(&self) {
        let paused_until = lock(&self.conditions).paused_until;
        if let Some(until) = paused_until {
            time::sleep_until(until).await;
        }
        if lock(&self.conditions).crash_in == Some(0) {
            pending::<()>().await;
        }
    }
}
