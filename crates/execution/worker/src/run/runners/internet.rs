//! Tells the sandbox which addresses are closed to runners with the permission `internet`: before
//! each of their calls, and regularly while the worker has such a runner.

use std::{net::IpAddr, ops::RangeInclusive, time::Duration};

use bbb_sandbox_api::Network;
use tokio::time;

use super::Runners;

/// A new member is closed to running commands after about this time.
const UPDATE_EVERY: Duration = Duration::from_secs(3);

/// How long the cluster may take to name its members.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// A call asks several times, because without the network it also loses its job's runner.
const ATTEMPTS: u32 = 3;
const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Runners {
    /// Lets the call with `token` have [`Network::Internet`], or says why it cannot.
    pub(crate) async fn prepare_internet(&self, token: &str) -> Result<(), String> {
        let mut closed = self.closed_ranges(token).await;
        for _ in 1..ATTEMPTS {
            if closed.is_err() {
                time::sleep(RETRY_AFTER).await;
                closed = self.closed_ranges(token).await;
            }
        }
        self.sandbox.restrict_internet(closed?).await
    }

    /// While the cluster does not answer, the known addresses stay closed.
    pub(super) async fn follow_members(&self) {
        loop {
            time::sleep(UPDATE_EVERY).await;
            // A token may have lost the permission.
            for token in self.pool.tokens_with(Network::Internet) {
                if let Ok(closed) = self.closed_ranges(&token).await {
                    // The error concerns only new runners, whose calls report it.
                    let _ = self.sandbox.restrict_internet(closed).await;
                    break;
                }
            }
        }
    }

    async fn closed_ranges(&self, token: &str) -> Result<Vec<RangeInclusive<IpAddr>>, String> {
        let answer = time::timeout(ANSWER_TIMEOUT, self.proxy.closed_ranges(token)).await;
        answer.map_err(|_| "the cluster has not named its members in time".to_owned())?
    }
}
