//! Stores the read sets of each command's latest executions, so that a later action can reuse a
//! result or prefetch only the inputs that it needs.
//!
//! A command has one record for each scope, which lists its executions. Each [`ReadSet`] is a CAS
//! blob. The records are only hints: each execution points to an action, whose cached result has
//! the authoritative fingerprint. It is therefore harmless that concurrent writers may overwrite
//! each other's updates.

use bbb_digest::{Digest, Function, InstanceName};
use bbb_reapi::{ToProto as _, proto::reapi};
use bbb_store::{
    CasExt as _, Error, MAX_MESSAGE_BYTES, Namespace, Record, RecordName, Result, Stores,
};
use bytes::Bytes;
use prost::Message as _;

use crate::{CommandKey, ReadSet, set::MAX_ENCODED_BYTES};

/// The limits on executions in a record, and on distinct read sets among them. A lookup loads each
/// read set.
const MAX_EXECUTIONS: usize = 32;
const MAX_READ_SETS: usize = 8;

/// The executions of one command whose results were cached in one scope.
#[derive(Clone, Copy, Debug)]
pub struct ReadSetHistory<'a> {
    /// The stores of the command's instance.
    pub stores: &'a Stores,
    /// The command.
    pub command: CommandKey,
    /// The digest function of its actions.
    pub function: Function,
    /// `None` for the results that all clients read.
    pub scope: Option<&'a str>,
}

/// The read set of one execution and its context, as the worker reports them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recording {
    /// The action without its inputs.
    pub command: CommandKey,
    /// The digest of the action's input tree.
    pub input_root: Digest,
    /// The encoded [`ReadSet`].
    pub reads: Bytes,
    /// A hash of what the command could observe at those paths ([`ReadSet::fingerprint`]). Empty if
    /// the result may depend on more than the read set, which then serves only for prefetching.
    pub fingerprint: Vec<u8>,
    /// Whether the command looked at every input file outside Bazel's external repositories.
    pub saw_all_sources: bool,
}

/// A stored execution. The fields are those of [`Recording`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "`Recording` documents them")]
pub struct RecordedExecution {
    /// The action that ran.
    pub action: Digest,
    pub input_root: Digest,
    /// The blob with its [`ReadSet`].
    pub reads: Digest,
    /// What its fingerprint was salted with. Only executions of 0.7.0 and earlier have this.
    pub tools: String,
    pub fingerprint: Vec<u8>,
    pub saw_all_sources: bool,
}

/// The value of a record. This message is a stored format.
#[derive(prost::Message)]
struct StoredExecutions {
    /// The latest first.
    #[prost(message, repeated, tag = "1")]
    executions: Vec<StoredExecution>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StoredExecution {
    #[prost(message, optional, tag = "1")]
    action: Option<reapi::Digest>,
    #[prost(message, optional, tag = "2")]
    input_root: Option<reapi::Digest>,
    #[prost(message, optional, tag = "3")]
    reads: Option<reapi::Digest>,
    #[prost(string, tag = "4")]
    tools: String,
    #[prost(bytes = "vec", tag = "5")]
    fingerprint: Vec<u8>,
    #[prost(bool, tag = "6")]
    saw_all_sources: bool,
}

/// The read set of `action`, or else that of its command's latest execution. Searches `scope`
/// unless it is empty, then the shared history. `None` if nothing is recorded or the action has
/// expired.
///
/// # Errors
/// If the store fails.
pub async fn reads_of(
    stores: &Stores,
    instance: &InstanceName,
    scope: &str,
    action: Digest,
) -> Result<Option<ReadSet>> {
    let encoded = match stores.cas.get_bytes(action, MAX_MESSAGE_BYTES).await {
        Err(Error::Missing(_)) => return Ok(None),
        encoded => encoded?,
    };
    let function = action.function();
    let command = CommandKey::of(instance, function, &encoded);
    for scope in (!scope.is_empty()).then_some(Some(scope)).into_iter().chain([None]) {
        let history = ReadSetHistory { stores, command, function, scope };
        let executions = history.executions().await?;
        if let Some(execution) =
            executions.iter().find(|execution| execution.action == action).or(executions.first())
        {
            return history.reads(execution).await;
        }
    }
    Ok(None)
}

impl ReadSetHistory<'_> {
    /// The recorded executions, the latest first.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn executions(&self) -> Result<Vec<RecordedExecution>> {
        let digest = |stored: Option<_>| bbb_reapi::digest(self.function, &stored?).ok();
        let parse =
            |StoredExecution { action, input_root, reads, tools, fingerprint, saw_all_sources }| {
                let [action, input_root, reads] =
                    [digest(action)?, digest(input_root)?, digest(reads)?];
                Some(RecordedExecution {
                    action,
                    input_root,
                    reads,
                    tools,
                    fingerprint,
                    saw_all_sources,
                })
            };
        Ok(bounded(self.stored_executions().await?).into_iter().filter_map(parse).collect())
    }

    /// Loads an execution's read set. `None` if it has expired, or if a later version has written
    /// it.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn reads(&self, execution: &RecordedExecution) -> Result<Option<ReadSet>> {
        match self.stores.cas.get_bytes(execution.reads, MAX_ENCODED_BYTES).await {
            Ok(bytes) => {
                bbb_store::blocking("decode reads", move || Ok(ReadSet::decode(&bytes))).await
            }
            Err(Error::Missing(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Records an execution of `action`, replacing any with the same fingerprint.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn add(&self, action: Digest, recording: &Recording) -> Result<()> {
        let Recording { input_root, reads, fingerprint, saw_all_sources, .. } = recording.clone();
        let tools = String::new();
        let digest = Digest::of(self.function, &reads);
        let mut executions = self.stored_executions().await?;
        executions.retain(|execution| execution.fingerprint != fingerprint);
        let [action, input_root, set] = [action, input_root, digest].map(|it| Some(it.to_proto()));
        executions.insert(
            0,
            StoredExecution { action, input_root, reads: set, tools, fingerprint, saw_all_sources },
        );
        let record =
            Record::of_value(StoredExecutions { executions: bounded(executions) }.encode_to_vec());
        let name = self.name();
        futures::try_join!(
            self.stores.cas.put(digest, reads.into()),
            self.stores.records.put(Namespace::Reads, &name, record),
        )
        .map(drop)
    }

    async fn stored_executions(&self) -> Result<Vec<StoredExecution>> {
        let record = self.stores.records.get(Namespace::Reads, &self.name()).await?;
        let stored = record.and_then(|record| StoredExecutions::decode(&*record.value).ok());
        Ok(stored.unwrap_or_default().executions)
    }

    fn name(&self) -> RecordName {
        let command = self.command.0.hex();
        format!("reads {command} {}", self.scope.unwrap_or_default()).as_str().into()
    }
}

/// The latest of `executions` that fit the limits.
fn bounded(executions: Vec<StoredExecution>) -> Vec<StoredExecution> {
    let mut sets = Vec::new();
    let fits = |execution: &StoredExecution| {
        if !sets.contains(&execution.reads) && sets.len() < MAX_READ_SETS {
            sets.push(execution.reads.clone());
        }
        sets.contains(&execution.reads)
    };
    executions.into_iter().filter(fits).take(MAX_EXECUTIONS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn execution(set: usize) -> StoredExecution {
        let reads = Some(reapi::Digest { hash: set.to_string(), size_bytes: 1 });
        StoredExecution { reads, ..StoredExecution::default() }
    }

    #[test]
    fn a_record_keeps_the_latest_runs_of_the_latest_sets() {
        assert_eq!(bounded(vec![execution(0); 100]).len(), MAX_EXECUTIONS);
        let kept = bounded((0..20).chain([3]).map(execution).collect());
        assert_eq!(kept, (0..MAX_READ_SETS).chain([3]).map(execution).collect::<Vec<_>>());
    }
}
