//! [`History`]: the latest runs of each command, in the stores of its instance.
//!
//! A command has one record for each scope, which lists its runs. Each [`ReadSet`] is a blob. Nothing here needs to be
//! trusted or to last: a run only points to an action, whose cached result says which facts it was made from. So nodes that
//! write a record at the same time may lose each other's runs.

use bbb_digest::{Digest, Function, InstanceName};
use bbb_reapi::{ToProto as _, proto::reapi};
use bbb_store::{
    CasExt as _, Error, MAX_MESSAGE_BYTES, Namespace, Record, RecordName, Result, Stores,
};
use bytes::Bytes;
use prost::Message as _;

use crate::{CommandKey, ReadSet, set::MAX_ENCODED_BYTES};

/// The most runs in a record, and the most different sets among them. A lookup reads each set.
const MAX_RUNS: usize = 32;
const MAX_SETS: usize = 8;

/// The runs of one command that were cached in one scope.
#[derive(Clone, Copy, Debug)]
pub struct History<'a> {
    /// The stores of the command's instance.
    pub stores: &'a Stores,
    /// The command.
    pub command: CommandKey,
    /// The digest function of its actions.
    pub function: Function,
    /// `None` for the results that all clients read.
    pub scope: Option<&'a str>,
}

/// What a worker knows about the reads of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recording {
    /// The action without its inputs.
    pub command: CommandKey,
    /// The digest of its input tree.
    pub input_root: Digest,
    /// The encoded [`ReadSet`].
    pub reads: Bytes,
    /// What it ran with, as a worker offers it; empty for an image that the action names by its digest.
    pub tools: String,
    /// See [`ReadSet::fingerprint`]. Empty if the result may depend on more, so that the reads only help to fetch.
    pub fingerprint: Vec<u8>,
    /// See [`ReadSet::has_all_sources`].
    pub saw_all_sources: bool,
}

/// A stored run. The fields are those of [`Recording`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "`Recording` documents them")]
pub struct RecordedRun {
    /// The action that ran.
    pub action: Digest,
    pub input_root: Digest,
    /// The blob with its [`ReadSet`].
    pub reads: Digest,
    pub tools: String,
    pub fingerprint: Vec<u8>,
    pub saw_all_sources: bool,
}

/// The value of a record. This message is a stored format.
#[derive(prost::Message)]
struct StoredRuns {
    /// The latest first.
    #[prost(message, repeated, tag = "1")]
    runs: Vec<StoredRun>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StoredRun {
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

/// What the run of `action` has read, or else the latest run of its command, in `scope` or else in
/// none. An empty `scope` stands for none. `None` if nothing is recorded or the action has expired.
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
        let history = History { stores, command, function, scope };
        let runs = history.runs().await?;
        if let Some(run) = runs.iter().find(|run| run.action == action).or(runs.first()) {
            return history.reads(run).await;
        }
    }
    Ok(None)
}

impl History<'_> {
    /// The runs, the latest first.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn runs(&self) -> Result<Vec<RecordedRun>> {
        let digest = |stored: Option<_>| bbb_reapi::digest(self.function, &stored?).ok();
        let parse =
            |StoredRun { action, input_root, reads, tools, fingerprint, saw_all_sources }| {
                let [action, input_root, reads] =
                    [digest(action)?, digest(input_root)?, digest(reads)?];
                Some(RecordedRun { action, input_root, reads, tools, fingerprint, saw_all_sources })
            };
        Ok(bounded(self.stored_runs().await?).into_iter().filter_map(parse).collect())
    }

    /// The set of a run. `None` if it has expired, or if a later version has written it.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn reads(&self, run: &RecordedRun) -> Result<Option<ReadSet>> {
        match self.stores.cas.get_bytes(run.reads, MAX_ENCODED_BYTES).await {
            Ok(bytes) => {
                bbb_store::blocking("decode reads", move || Ok(ReadSet::decode(&bytes))).await
            }
            Err(Error::Missing(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Adds a run of `action`. It replaces an earlier one with the same fingerprint.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn add(&self, action: Digest, recording: &Recording) -> Result<()> {
        let Recording { input_root, reads, tools, fingerprint, saw_all_sources, .. } =
            recording.clone();
        let digest = Digest::of(self.function, &reads);
        let mut runs = self.stored_runs().await?;
        runs.retain(|run| run.fingerprint != fingerprint);
        let [action, input_root, set] = [action, input_root, digest].map(|it| Some(it.to_proto()));
        runs.insert(
            0,
            StoredRun { action, input_root, reads: set, tools, fingerprint, saw_all_sources },
        );
        let record = Record::of_value(StoredRuns { runs: bounded(runs) }.encode_to_vec());
        let name = self.name();
        futures::try_join!(
            self.stores.cas.put(digest, reads.into()),
            self.stores.records.put(Namespace::Reads, &name, record),
        )
        .map(drop)
    }

    async fn stored_runs(&self) -> Result<Vec<StoredRun>> {
        let record = self.stores.records.get(Namespace::Reads, &self.name()).await?;
        let stored = record.and_then(|record| StoredRuns::decode(&*record.value).ok());
        Ok(stored.unwrap_or_default().runs)
    }

    fn name(&self) -> RecordName {
        let command = self.command.0.hex();
        format!("reads {command} {}", self.scope.unwrap_or_default()).as_str().into()
    }
}

/// The latest of `runs` that fit the limits.
fn bounded(runs: Vec<StoredRun>) -> Vec<StoredRun> {
    let mut sets = Vec::new();
    let fits = |run: &StoredRun| {
        if !sets.contains(&run.reads) && sets.len() < MAX_SETS {
            sets.push(run.reads.clone());
        }
        sets.contains(&run.reads)
    };
    runs.into_iter().filter(fits).take(MAX_RUNS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(set: usize) -> StoredRun {
        let reads = Some(reapi::Digest { hash: set.to_string(), size_bytes: 1 });
        StoredRun { reads, ..StoredRun::default() }
    }

    #[test]
    fn a_record_keeps_the_latest_runs_of_the_latest_sets() {
        assert_eq!(bounded(vec![run(0); 100]).len(), MAX_RUNS);
        let kept = bounded((0..20).chain([3]).map(run).collect());
        assert_eq!(kept, (0..MAX_SETS).chain([3]).map(run).collect::<Vec<_>>());
    }
}
