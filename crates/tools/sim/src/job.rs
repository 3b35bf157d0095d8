//! Simulated actions, with their inputs and outputs.

use std::time::Duration;

use bbb_digest::{Digest, Function};
use bbb_reapi::{ToProto as _, proto::reapi::OutputFile};
use bbb_store::{ActionResult, Error, Stores};
use bytes::Bytes;

/// An action, identified by the digest of its text encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Job {
    /// Names it in the trace.
    pub(crate) number: u64,
    pub(crate) inputs: usize,
    pub(crate) outputs: usize,
    /// How long its command runs.
    pub(crate) runs_for: Duration,
}

/// Executor failure rates, in addition to storage faults.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ExecutorFaults {
    /// The worker fails one in this many tasks.
    pub(crate) gives_up: u32,
    /// One in this many tasks hangs.
    pub(crate) hangs: u32,
    /// A hang blocks a slot until the task's deadline. So hangs cease with the other faults, after
    /// which the clients have a fixed time to finish.
    pub(crate) hangs_until: Duration,
    /// This worker fails every task before its start.
    pub(crate) refusing: Option<crate::net::Host>,
}

impl Job {
    /// The blobs that a client uploads: the action, then its inputs.
    pub(crate) fn blobs(&self) -> Vec<(Digest, Bytes)> {
        let action = Bytes::from(format!(
            "{} {} {} {}",
            self.number,
            self.inputs,
            self.outputs,
            self.runs_for.as_millis()
        ));
        let inputs = (0..self.inputs).map(|input| format!("input {input} of {}", self.number));
        let inputs = inputs.map(Bytes::from);
        [action].into_iter().chain(inputs).map(|bytes| (digest_of(&bytes), bytes)).collect()
    }

    /// The digest of the action.
    pub(crate) fn digest(&self) -> Digest {
        self.blobs()[0].0
    }

    pub(crate) fn parse(action: &[u8]) -> Option<Self> {
        let mut numbers = str::from_utf8(action).ok()?.split(' ').map(|number| number.parse());
        let mut next = || numbers.next()?.ok();
        let (number, inputs, outputs, millis): (u64, u64, u64, u64) =
            (next()?, next()?, next()?, next()?);
        let runs_for = Duration::from_millis(millis);
        Some(Self { number, inputs: inputs as usize, outputs: outputs as usize, runs_for })
    }

    /// The job's deterministic outputs.
    pub(crate) fn output_blobs(&self) -> Vec<(Digest, Bytes)> {
        let outputs = (0..self.outputs).map(|output| format!("output {output} of {}", self.number));
        outputs.map(Bytes::from).map(|bytes| (digest_of(&bytes), bytes)).collect()
    }

    /// Stores the outputs, and then the result.
    pub(crate) async fn store_result(&self, stores: &Stores) -> Result<(), Error> {
        stores.action_cache.put(self.digest(), self.store_outputs(stores).await?).await
    }

    /// Returns the result that names them.
    pub(crate) async fn store_outputs(&self, stores: &Stores) -> Result<ActionResult, Error> {
        let mut result = ActionResult::default();
        for (digest, bytes) in self.output_blobs() {
            stores.cas.put(digest, bytes.into()).await?;
            let path = digest.hex().to_string();
            let digest = Some(digest.to_proto());
            result.output_files.push(OutputFile { path, digest, ..OutputFile::default() });
        }
        Ok(result)
    }

    /// The output digests, or `None` if `outcome` belongs to another job.
    pub(crate) fn read_outcome(&self, outcome: &[u8]) -> Option<Vec<Digest>> {
        let output_blobs: Vec<Digest> =
            self.output_blobs().into_iter().map(|(digest, _)| digest).collect();
        (outcome == self.outcome()).then_some(output_blobs)
    }

    /// What the worker reports in place of an `ExecuteResponse`: the output digests, one on each
    /// line.
    pub(crate) fn outcome(&self) -> Bytes {
        let lines: Vec<String> =
            self.output_blobs().iter().map(|(digest, _)| digest.to_string()).collect();
        Bytes::from(lines.join("\n"))
    }
}

fn digest_of(bytes: &[u8]) -> Digest {
    Digest::of(Function::Sha256, bytes)
}
