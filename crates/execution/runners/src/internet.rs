//! Chooses the network of a call, and tells the sandbox which addresses are closed to runners with
//! the permission `internet`: before each of their calls, and regularly while the worker has one.

use std::{net::IpAddr, ops::RangeInclusive, time::Duration};

use bbb_sandbox_api::Network;
use bbb_scheduler::CallGrant;
use bbb_worker::LoadedAction;
use tokio::time;

use crate::Runners;

/// A new member is closed to running commands after about this time.
const UPDATE_EVERY: Duration = Duration::from_secs(3);

/// How long the cluster may take to name its members.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// A call asks several times, because without the network it also loses its job's runner.
const ATTEMPTS: u32 = 3;
const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Runners {
    /// The network of a call, or why it gets none. It never gets the host's, on which other callers
    /// would reach its daemons and its port to the cluster.
    pub(crate) async fn choose_network(
        &self,
        loaded: &LoadedAction,
        grant: &CallGrant,
    ) -> Result<Network, String> {
        let lacks_network = loaded.task.submission.key.restrictions.no_network;
        if lacks_network && !grant.has_internet {
            Err("the call has neither the permission `internet` nor `network`".into())
        } else if loaded.options.network == Some(false) {
            Err("the call has asked for none".into())
        } else if self.worker.sandbox.features().forbids_network {
            Err("the worker forbids it".into())
        } else if let Some(why) = self.worker.sandbox.bridge_refusal().await {
            Err(why)
        } else if lacks_network {
            self.prepare_internet(&grant.token).await.map(|()| Network::Internet)
        } else {
            Ok(Network::Bridge)
        }
    }

    /// Lets the call with `token` have [`Network::Internet`], or says why it cannot.
    async fn prepare_internet(&self, token: &str) -> Result<(), String> {
        let mut closed = self.closed_ranges(token).await;
        for _ in 1..ATTEMPTS {
            if closed.is_err() {
                time::sleep(RETRY_AFTER).await;
                closed = self.closed_ranges(token).await;
            }
        }
        self.worker.sandbox.restrict_internet(closed?).await
    }

    /// While the cluster does not answer, the known addresses stay closed.
    pub(crate) async fn follow_members(&self) {
        loop {
            time::sleep(UPDATE_EVERY).await;
            // A token may have lost the permission.
            for token in self.pool.tokens_with(Network::Internet) {
                if let Ok(closed) = self.closed_ranges(&token).await {
                    // The error concerns only new runners, whose calls report it.
                    let _ = self.worker.sandbox.restrict_internet(closed).await;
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
