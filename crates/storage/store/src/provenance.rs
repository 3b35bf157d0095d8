//! [`Provenance`]: who wrote an action result or an asset. It travels inside the stored result,
//! like the write time of [`Trusted`](crate::Trusted), and is removed before a client gets the
//! result.

use std::time::UNIX_EPOCH;

use bbb_reapi::proto::{
    protobuf::Any,
    reapi::{Digest, ExecutedActionMetadata},
};
use prost::Message as _;

use crate::ActionResult;

/// Marks the entry of `auxiliary_metadata`. Every message decodes as `Empty`, so any client can
/// decode the entry.
const TYPE_URL: &str = "buildbuildbuild/provenance/google.protobuf.Empty";

/// What the cluster knows about the writer of a result. This message is a stored format.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Provenance {
    /// The verified identity that uploaded the result or had it executed; empty without a policy.
    #[prost(string, tag = "1")]
    pub identity: String,
    /// The scope of that identity, also if the result was shared with all scopes; empty for none.
    #[prost(string, tag = "2")]
    pub scope: String,
    /// The node that ran the action or accepted the upload.
    #[prost(string, tag = "3")]
    pub node: String,
    /// The invocation, as the client named it.
    #[prost(string, tag = "4")]
    pub invocation: String,
    /// When the result was written, in Unix milliseconds. [`Self::attach`] sets it, unless the
    /// result is reused.
    #[prost(uint64, tag = "5")]
    pub written_ms: u64,
    /// Whether a client uploaded the result. Otherwise a worker ran the action.
    #[prost(bool, tag = "6")]
    pub is_uploaded: bool,
    /// Whether a worker ran the action on the host's network.
    #[prost(bool, tag = "7")]
    pub had_network: bool,
    /// The id of the tool, if a persistent worker ran the action; otherwise empty.
    #[prost(string, tag = "8")]
    pub persistent_tool: String,
    /// The verified identity of the external worker that ran the action; otherwise empty.
    #[prost(string, tag = "9")]
    pub worker_identity: String,
    /// The fingerprint of the execution's read set, if other actions may reuse the result;
    /// otherwise empty.
    #[prost(bytes = "vec", tag = "10")]
    pub read_facts: Vec<u8>,
    /// Set if the result is that of another action. All other fields are then those of the
    /// original.
    #[prost(message, optional, tag = "11")]
    pub reused: Option<Reused>,
    /// Whether a worker ran the action for a cache whose exec root is not `/build`. Outputs can
    /// contain that path, so the result is a miss if the cache's setting differs.
    #[prost(bool, tag = "12")]
    pub has_unique_exec_root: bool,
    /// What the action ran with, besides what its digest covers. An uploaded result lacks it, and
    /// so does one from 0.7.0 or earlier.
    #[prost(message, optional, tag = "13")]
    pub made_with: Option<MadeWith>,
    /// Whether the writer may mean to replace a result: it is a client's upload of an action's
    /// result, an execution that has skipped the cache, or a removal. Such a result also overrides
    /// the earlier ones of all scopes.
    #[prost(bool, tag = "14")]
    pub may_replace: bool,
    /// Whether it has replaced a result with other outputs, which must never come back. Write-back
    /// therefore acknowledges it only once the bucket has it.
    #[prost(bool, tag = "15")]
    pub has_replaced: bool,
}

/// The tools and the image of an execution. It is empty for an action that names its image by
/// digest. This message is a stored format.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MadeWith {
    /// The id of the worker's toolset in `bbb-inventory`; 0 if the action names an image.
    #[prost(fixed64, tag = "1")]
    pub toolset: u64,
    /// How many tools that toolset had.
    #[prost(uint32, tag = "2")]
    pub tools: u32,
    /// The pool that the action names; empty for none.
    #[prost(string, tag = "3")]
    pub pool: String,
    /// Set if a tag has named the image.
    #[prost(message, optional, tag = "4")]
    pub tag: Option<ResolvedTag>,
}

/// The image that a tag has named. This message is a stored format.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ResolvedTag {
    /// The action's instance.
    #[prost(string, tag = "1")]
    pub instance: String,
    /// The reference with the tag.
    #[prost(string, tag = "2")]
    pub reference: String,
    /// The worker's architecture, in the spelling of OCI.
    #[prost(string, tag = "3")]
    pub architecture: String,
    /// The hash of the manifest for that architecture.
    #[prost(bytes = "vec", tag = "4")]
    pub manifest: Vec<u8>,
}

/// Where a reused result comes from. This message is a stored format.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Reused {
    /// The action that ran.
    #[prost(message, optional, tag = "1")]
    pub original: Option<Digest>,
    /// The id of the command that both actions have.
    #[prost(string, tag = "2")]
    pub command: String,
    /// The scope of the client for which the result was reused; empty for none.
    #[prost(string, tag = "3")]
    pub scope: String,
}

impl Provenance {
    /// The provenance in a stored result. A stored result may have none.
    pub fn of(result: &ActionResult) -> Option<Self> {
        let entries = &result.execution_metadata.as_ref()?.auxiliary_metadata;
        Self::decode(&*entries.iter().find(|entry| entry.type_url == TYPE_URL)?.value).ok()
    }

    /// Whether a worker ran the action. False for the tombstone of a removed result, which names no
    /// node.
    pub fn is_executed(&self) -> bool {
        !self.is_uploaded && !self.node.is_empty()
    }

    /// Puts this provenance into `result`, in the place of any that a client has sent.
    pub fn attach(mut self, result: &mut ActionResult) {
        Self::remove(result);
        if self.reused.is_none() {
            self.written_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        }
        let entry = Any { type_url: TYPE_URL.into(), value: self.encode_to_vec() };
        result.execution_metadata.get_or_insert_default().auxiliary_metadata.push(entry);
    }

    /// Strips the provenance from `result`.
    pub fn remove(result: &mut ActionResult) {
        let Some(metadata) = &mut result.execution_metadata else { return };
        let entries = metadata.auxiliary_metadata.len();
        metadata.auxiliary_metadata.retain(|entry| entry.type_url != TYPE_URL);
        let is_removed = metadata.auxiliary_metadata.len() < entries;
        if is_removed && *metadata == ExecutedActionMetadata::default() {
            result.execution_metadata = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claimed_provenance_is_replaced_and_removal_restores_the_result() {
        let of = |identity: &str| Provenance { identity: identity.into(), ..Provenance::default() };
        let mut result = ActionResult::default();
        of("claimed").attach(&mut result);
        of("verified").attach(&mut result);
        assert_eq!(Provenance::of(&result).unwrap().identity, "verified");
        Provenance::remove(&mut result);
        assert_eq!(result, ActionResult::default());
    }

    #[test]
    fn the_stored_form_never_changes() {
        let stored = b"\x0a\x01i\x12\x01s\x1a\x01n\x22\x01b\x28\x07\x30\x01\x38\x01";
        let [identity, scope, node, invocation] = ["i", "s", "n", "b"].map(str::to_owned);
        let expected = Provenance {
            identity,
            scope,
            node,
            invocation,
            written_ms: 7,
            is_uploaded: true,
            had_network: true,
            ..Provenance::default()
        };
        assert_eq!(Provenance::decode(&stored[..]).unwrap(), expected);
        assert_eq!(Provenance::decode(&b"\x42\x01t"[..]).unwrap().persistent_tool, "t");
        assert_eq!(Provenance::decode(&b"\x4a\x01w"[..]).unwrap().worker_identity, "w");
        let reused =
            Provenance::decode(&b"\x52\x01f\x5a\x0b\x0a\x03\x0a\x01h\x12\x01c\x1a\x01s"[..]);
        let Provenance { read_facts, reused: Some(reused), .. } = reused.unwrap() else { panic!() };
        assert_eq!(read_facts, b"f");
        assert_eq!([reused.original.unwrap().hash, reused.command, reused.scope], ["h", "c", "s"]);
    }
}
