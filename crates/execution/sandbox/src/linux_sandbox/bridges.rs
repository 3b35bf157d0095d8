//! Tests whether bridge networks work on this machine, and explains their failures.

use tokio::sync::watch;

use super::{LinuxSandbox, unavailable_reason};
use crate::bridge::Bridge;
use crate::trial::Trial;
use crate::{Error, Mode, Network};

impl LinuxSandbox {
    /// Watches the outcome of the trials that [`crate::Sandbox::bridge_refusal`] runs. `None`
    /// before the first trial.
    pub fn bridge_trials(&self) -> watch::Receiver<Option<Result<(), String>>> {
        self.bridge_trial.subscribe()
    }

    pub(super) async fn try_bridge(&self) -> Result<(), String> {
        if *self.bridge_trial.borrow() != Some(Ok(())) {
            let outcome = self.try_network(Network::Bridge).await;
            self.bridge_trial
                .send_modify(|last| *last = last.take().filter(Result::is_ok).or(Some(outcome)));
        }
        self.bridge_trial.borrow().clone().unwrap_or(Ok(()))
    }

    pub(super) async fn try_internet(&self) -> Result<(), String> {
        self.internet_trial.get_or_try_init(|| self.try_network(Network::Internet)).await.copied()
    }

    async fn try_network(&self, network: Network) -> Result<(), String> {
        match self.features.mode {
            Mode::None => Err("the worker runs actions without namespaces".into()),
            _ => self.trial(Trial::Bridge(network), None).await.map_err(unavailable_reason),
        }
    }
}

pub(super) fn bridge_failed(source: std::io::Error) -> Error {
    Error::Setup { what: "start a bridge network".into(), source }
}

/// The error that `bridge` has printed, which explains more than that of the sandbox.
pub(super) async fn with_bridge_error(error: Error, bridge: Option<Bridge>) -> Error {
    match bridge {
        Some(bridge) => bridge.startup_error().await.map_or(error, bridge_failed),
        None => error,
    }
}
