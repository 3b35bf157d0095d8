//! Encodes a [`Ticket`] as the header value that an external worker sends, and verifies such
//! values. The value is an encrypted protobuf message in base64, so the worker can neither read nor
//! forge it.

use std::{sync::LazyLock, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bbb_digest::Digest;
use bbb_reapi::{function_code, function_from_code};
use prost::Message as _;

use crate::{
    identities::{Identities, seals::SealedKind},
    identity::Identity,
    ticket::{BlobKey, Ticket},
};

/// How far the clocks of two nodes may differ. Gossip has the same limit.
const MAX_CLOCK_SKEW: Duration = Duration::from_mins(2);

/// A random id in the tickets that this process issues. Their expiry is by this clock, so it needs
/// no margin for clock skew.
static THIS_PROCESS_ID: LazyLock<u64> = LazyLock::new(rand::random);

/// Nodes of different releases exchange this message, so its tags must not change.
#[derive(prost::Message)]
struct EncodedTicket {
    #[prost(bytes, tag = "1")]
    operation: Vec<u8>,
    #[prost(string, tag = "2")]
    instance: String,
    #[prost(int32, tag = "3")]
    function: i32,
    #[prost(bytes, tag = "4")]
    hash: Vec<u8>,
    #[prost(uint64, tag = "5")]
    size_bytes: u64,
    #[prost(bytes, tag = "6")]
    image_layers: Vec<u8>,
    #[prost(uint64, tag = "7")]
    expires: u64,
    #[prost(fixed64, tag = "8")]
    issuer: u64,
}

impl EncodedTicket {
    /// The latest time on this node's clock at which the issuer's clock can reach `expires`.
    fn expires_here(&self) -> u64 {
        let skew = if self.issuer == *THIS_PROCESS_ID { Duration::ZERO } else { MAX_CLOCK_SKEW };
        self.expires + skew.as_secs()
    }
}

impl Ticket {
    /// The value of [`bbb_reapi::TICKET_HEADER`] for `worker`. `None` while the cluster's secret is
    /// missing.
    pub fn issue(&self, identities: &Identities, worker: &Identity) -> Option<String> {
        let encoded = EncodedTicket {
            operation: self.operation.to_be_bytes().into(),
            instance: self.instance.to_string(),
            function: function_code(self.action.function()) as i32,
            hash: self.action.hash().into(),
            size_bytes: self.action.size_bytes(),
            image_layers: self.image_layers.iter().flat_map(|layer| layer.0).collect(),
            expires: self.expires,
            issuer: *THIS_PROCESS_ID,
        };
        Some(URL_SAFE_NO_PAD.encode(identities.seal(
            SealedKind::Ticket,
            worker,
            &encoded.encode_to_vec(),
        )?))
    }

    /// The ticket in `text`, expired or not, if a node has issued it for `worker`.
    pub fn verify(identities: &Identities, worker: &Identity, text: &[u8]) -> Option<Self> {
        let plain =
            identities.unseal(SealedKind::Ticket, worker, &URL_SAFE_NO_PAD.decode(text).ok()?)?;
        let encoded = EncodedTicket::decode(&*plain).ok()?;
        let function = function_from_code(encoded.function)?;
        Some(Self {
            expires: encoded.expires_here(),
            operation: u128::from_be_bytes(encoded.operation.try_into().ok()?),
            instance: encoded.instance.parse().ok()?,
            action: Digest::from_raw(function, &encoded.hash, encoded.size_bytes).ok()?,
            image_layers: encoded.image_layers.as_chunks().0.iter().copied().map(BlobKey).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ticket_of_another_node_gets_two_more_minutes() {
        let ticket = |issuer| EncodedTicket { expires: 1000, issuer, ..EncodedTicket::default() };
        assert_eq!(ticket(*THIS_PROCESS_ID).expires_here(), 1000);
        assert_eq!(ticket(!*THIS_PROCESS_ID).expires_here(), 1120);
    }
}
