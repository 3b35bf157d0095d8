//! The trait for introductions, the periodic mTLS handshake between nodes. `bbb-node-rpc`
//! implements it, so that this crate needs no gRPC.
//!
//! Gossip only shows that a node is alive. An introduction verifies that the node belongs to this
//! cluster and fetches its properties.

use std::{error::Error, time::Duration};

use bbb_dyn_async::dyn_async;

use crate::{Member, MemberId, MemberProperties};

/// The longest pause between two introductions to one member in a small cluster. It is longer in a
/// large one.
pub const SMALL_CLUSTER_PAUSE: Duration = Duration::from_secs(6);

/// Verifies members and fetches their properties.
#[dyn_async]
pub trait Introduce: Send + Sync + 'static {
    /// Sends `me` to the member `to` and returns that member's properties.
    ///
    /// The future is dropped after [`INTRODUCTION_TIMEOUT`](crate::INTRODUCTION_TIMEOUT). The call
    /// repeats within `longest_pause` of its end.
    ///
    /// # Errors
    /// [`IntroduceError::Unreachable`] if the member does not answer, [`IntroduceError::Refused`]
    /// if it does not belong to this cluster.
    async fn introduce(
        &self,
        me: &Member,
        to: &MemberId,
        longest_pause: Duration,
    ) -> Result<MemberProperties, IntroduceError>;

    /// The version of the data that introductions carry besides the properties. A change repeats
    /// the introductions to all members.
    fn revision(&self) -> u64;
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
