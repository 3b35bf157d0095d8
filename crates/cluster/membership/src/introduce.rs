//! The trait for introductions between members, implemented in `bbb-node-rpc`.
//!
//! Gossip only shows that a node is alive. An introduction verifies that the node belongs to this
//! cluster and fetches its properties.

use std::error::Error;

use async_trait::async_trait;

use crate::{Member, MemberId, Properties};

/// Verifies members and fetches their properties.
#[async_trait]
pub trait Introduce: Send + Sync + 'static {
    /// Sends `me` to the member `to` and returns that member's properties.
    ///
    /// The future is dropped after [`INTRODUCTION_TIMEOUT`](crate::INTRODUCTION_TIMEOUT). The call
    /// repeats every few seconds per member, so implementations should reuse connections.
    ///
    /// # Errors
    /// [`IntroduceError::Unreachable`] if the member does not answer, [`IntroduceError::Refused`]
    /// if it does not belong to this cluster.
    async fn introduce(&self, me: &Member, to: &MemberId) -> Result<Properties, IntroduceError>;
}

/// Why an introduction failed.
#[derive(Debug, thiserror::Error)]
pub enum IntroduceError {
    /// The node did not answer. Retried soon.
    #[error("the node does not answer")]
    Unreachable(#[source] Box<dyn Error + Send + Sync>),
    /// The node does not belong to this cluster, for the given one-line reason. Retried
    /// occasionally.
    #[error("the node does not belong to this cluster: {0}")]
    Refused(String),
}
