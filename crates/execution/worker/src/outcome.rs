//! The last stage: stores the outputs, hands the result to the coordinator, and encodes the
//! response.
//!
//! # Why the order in `finish` is safe
//! Each step runs only if all before it have succeeded.
//! 1. The blobs are stored first, so a log or response names only acknowledged blobs. A few small
//!    ones are written together with the result, to share its request. Should they fail, the result
//!    is incomplete and is not served.
//! 2. `damage_check` fails if the disk has lost written data, and so perhaps outputs. It follows
//!    the hashing and the upload, and precedes the log, the result and the response.
//! 3. The size check precedes caching, so the cache gets no result that cannot be delivered.
//! 4. Caching precedes the response, so a client that asks again finds the result if it was cached.
//! 5. An exec root that is kept for debugging or goes back to the pool moves away last, because the
//!    outputs are read from it.

pub(crate) mod collect;
mod facts;
pub(crate) mod kept_roots;
mod reports;
pub(crate) mod times;
pub(crate) mod upload;
pub(crate) mod usage;

use std::{path::PathBuf, sync::Arc, time::SystemTime};

use bbb_digest::Digest;
use bbb_reapi::{
    MAX_RESULT_BYTES, ToProto as _,
    proto::{reapi, rpc},
    status::{self, Code},
    to_duration, to_timestamp,
};
use bbb_sandbox_api::{Capabilities, ExecRoot, ExecRootView, removal};
use bbb_scheduler::Outcome;
use prost::Message as _;
use rustix::fs::OFlags;

use self::{
    collect::{OutputContext, OutputFile, OutputScan},
    kept_roots::KeptRoots,
    times::{Clock, Times},
    upload::{Hashing, OutputBlobs, PartlyHashed, Upload, assemble},
};
use crate::{
    coordinator::{Coordinator, ExecutionFacts, FinishedExecution, LiveLogs, UploadState},
    error::{Error, blocking, refusal},
    folder::{cleanup::ActionFolder, parts::FolderPart, scratch::DiskExcess},
    note::{Note, Notes, add_line},
    run::{FinishedCommand, shortage::Shortage},
    settings::Settings,
};

/// Outputs that are hashed and described in a result.
struct HashedOutputs {
    result: reapi::ActionResult,
    scan: OutputScan,
    /// The digests of stdout and stderr. `None` if one was truncated: its live log is then dropped
    /// and not ended, so that readers see it as cut.
    streams: Option<(Digest, Digest)>,
    upload: Upload,
}

/// The parts of the executor that the last stage uses.
#[derive(Clone, Copy)]
pub(crate) struct FinishContext<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) coordinator: &'a dyn Coordinator,
    pub(crate) kept_roots: Option<&'a Arc<KeptRoots>>,
    /// The size limit of the disk store.
    pub(crate) store_bytes: Option<u64>,
}

impl FinishedCommand {
    /// Stores the outputs and, if it is cacheable, the result.
    pub(crate) async fn finish(
        self,
        FinishContext { settings, coordinator, kept_roots, store_bytes }: FinishContext<'_>,
        sandbox: Capabilities,
        clock: Clock,
        times: Times,
        live_logs: Option<Box<dyn LiveLogs>>,
    ) -> Result<Outcome, Error> {
        let uploads_from = clock.now();
        let keeps_exec_root = self.is_kept(settings);
        let (finished, HashedOutputs { mut result, scan, streams, upload }) =
            self.collect_outputs(settings, sandbox, store_bytes).await?;
        let status = finished.status(&scan);
        let facts = &finished.facts(&status, settings, sandbox);
        let has_failed = status.code != Code::Ok as i32 || result.exit_code != 0;
        let notes = finished.notes(scan, facts, has_failed);
        let of_failure = has_failed.then_some(&notes);
        let describe =
            || Some(metadata(&finished, of_failure, settings, clock, times, uploads_from));
        let loaded = &finished.prepared.loaded;
        let task = &loaded.task;
        // See step 1 at the top. Only a bucket with packs, and thus with an index, can take blobs
        // and a result in one request.
        let records_during_upload = coordinator.records_with_outputs()
            && loaded.stores.index().is_some()
            && upload.fits_one_request()
            && facts.is_cacheable;
        // Outputs move into the store, and their reserved disk space with them. A kept exec root
        // retains both, and the store gets copies.
        let store = upload.store(
            &loaded.stores,
            (!keeps_exec_root).then(|| &**finished.prepared.folder.space_claim()),
        );
        if records_during_upload {
            finished.prepared.damage_check.check()?;
            result.execution_metadata = describe();
            if refused_if_too_large(&result).is_some() {
                store.await?;
            } else {
                let execution = FinishedExecution { task, facts, result: &result };
                futures::try_join!(store, coordinator.record(execution, UploadState::InFlight))?;
            }
        } else {
            store.await?;
            result.execution_metadata = describe();
        }
        finished.prepared.damage_check.check()?;
        if let Some((live_logs, (stdout, stderr))) = live_logs.zip(streams) {
            live_logs.end(stdout, stderr);
        }

        if let Some(refused) = refused_if_too_large(&result) {
            return Ok(refused);
        }
        if !records_during_upload {
            coordinator
                .record(FinishedExecution { task, facts, result: &result }, UploadState::Stored)
                .await?;
        }
        let kept_path =
            if keeps_exec_root { finished.keep_and_log(kept_roots).await? } else { None };
        finished.prepared.inputs.set_in_use(keeps_exec_root);
        Ok(encode_response(result, status, message(notes, has_failed, kept_path)))
    }

    /// Finds the outputs on a blocking thread, which takes `self` along, and hashes them.
    async fn collect_outputs(
        mut self,
        settings: &Settings,
        sandbox: Capabilities,
        store_bytes: Option<u64>,
    ) -> Result<(Self, HashedOutputs), Error> {
        let hashing = Hashing {
            function: self.prepared.action_digest().function(),
            folder: Arc::clone(&self.prepared.folder),
            keep: self.is_kept(settings),
        };
        let first = hashing.clone();
        let scan = move || Ok((self.collect_and_hash(&first, sandbox, store_bytes)?, self));
        let ((scan, partly_hashed, is_truncated), finished) =
            blocking("scan outputs", scan).await?;
        let mut outputs = finished.hash_outputs(settings, hashing, scan, partly_hashed).await?;
        outputs.streams = outputs.streams.filter(|_| !is_truncated);
        Ok((finished, outputs))
    }

    /// Finishes hashing, describes the outputs in a result, and finds out which have to be stored.
    async fn hash_outputs(
        &self,
        settings: &Settings,
        hashing: Hashing,
        scan: OutputScan,
        partly_hashed: PartlyHashed,
    ) -> Result<HashedOutputs, Error> {
        let loaded = &self.prepared.loaded;
        let function = hashing.function;
        let mut blobs = OutputBlobs::default();
        let mut digests = hashing.finish(&mut blobs, partly_hashed).await?;
        // `collect_and_hash` has put stdout and stderr after the output files.
        let stderr = digests.pop();
        let stdout = digests.pop();
        let format = loaded.command.output_directory_format;
        // Only trees take long to encode and hash.
        let has_directories = scan.has_directories();
        let assembled = move || {
            let result = assemble(&mut blobs, function, format, &scan, &digests);
            Ok((result, blobs, scan))
        };
        let (mut result, blobs, scan) = if has_directories {
            blocking("assemble outputs", assembled).await?
        } else {
            assembled()?
        };
        result.exit_code = self.exit.status.code();
        result.stdout_digest = stdout.map(|digest| digest.to_proto());
        result.stderr_digest = stderr.map(|digest| digest.to_proto());
        let upload = blobs.missing(&loaded.stores, settings).await?;
        Ok(HashedOutputs { result, scan, streams: stdout.zip(stderr), upload })
    }

    /// Keeps the exec root if there is space, and logs its path.
    async fn keep_and_log(
        &self,
        kept_roots: Option<&Arc<KeptRoots>>,
    ) -> Result<Option<PathBuf>, Error> {
        let path = self.keep(kept_roots).await?;
        let action = self.prepared.action_digest();
        match &path {
            Some(path) => tracing::info!(path = %path.display(), %action, "Kept the exec root"),
            None => tracing::info!(%action, "No space to keep the exec root"),
        }
        Ok(path)
    }

    /// Collects the outputs and starts hashing them, followed by stdout and stderr. Also returns
    /// whether a stream was truncated.
    fn collect_and_hash(
        &mut self,
        hashing: &Hashing,
        sandbox: Capabilities,
        store_bytes: Option<u64>,
    ) -> Result<(OutputScan, PartlyHashed, bool), Error> {
        let (mut scan, is_truncated) = match self.scan_within(sandbox, store_bytes)? {
            Some(scan) => (scan, false),
            // Discard the outputs, because there is no space for them.
            None => (OutputScan::default(), truncate_streams(&hashing.folder, sandbox)?),
        };
        let masked = self.prepared.mask_reports(&mut scan.files);
        masked.map_err(|error| Error::fault("mask secrets in the outputs", error))?;
        let streams = [FolderPart::Stdout, FolderPart::Stderr]
            .map(|part| OutputFile::Created(hashing.folder.part(part)));
        let files = std::mem::take(&mut scan.files).into_iter().chain(streams);
        let partly_hashed = hashing.begin(files.inspect(|file| match file {
            OutputFile::Created(path) if !sandbox.isolates_files => {
                removal::clear_immutable_flags(path);
            }
            _ => {}
        }))?;
        Ok((scan, partly_hashed, is_truncated))
    }

    /// `None` if the command has written too much. One that has ended before the monitor saw that
    /// fails like one that was killed.
    fn scan_within(
        &mut self,
        sandbox: Capabilities,
        store_bytes: Option<u64>,
    ) -> Result<Option<OutputScan>, Error> {
        if self.wrote_too_much {
            return Ok(None);
        }
        let scan = self.scan(sandbox)?;
        // Inputs may be outputs too.
        let bytes = scan.written_bytes.saturating_sub(self.prepared.inputs.own_bytes());
        if let Some(excess) = DiskExcess::of_outputs(bytes, scan.files.len() as u64, store_bytes) {
            self.fail(&Shortage::Disk(excess));
            return Ok(None);
        }
        Ok(Some(scan))
    }

    fn scan(&self, sandbox: Capabilities) -> Result<OutputScan, Error> {
        // Without a mount, the command saw the exec root at its host path.
        let mount_point = match &self.prepared.root {
            ExecRoot::Plain(folder) if !sandbox.mounts_exec_root => folder,
            _ => &self.mount_point,
        };
        let root = &self.prepared.root;
        let view = ExecRootView::new(root, mount_point);
        OutputScan::of(&OutputContext { loaded: &self.prepared.loaded, root, view, mount_point })
    }

    fn status(&self, scan: &OutputScan) -> rpc::Status {
        if self.exit.timed_out {
            // Siso runs the action again unless the status has exactly this message.
            return status::without_details(Code::DeadlineExceeded, "execution timeout exceeded");
        }
        if let Some(why) = &self.own_failure {
            return status::without_details(Code::FailedPrecondition, why.clone());
        }
        match &scan.problem {
            // A failed command is not required to produce valid outputs.
            Some(problem) if self.exit.status.code() == 0 => {
                status::without_details(Code::FailedPrecondition, problem.clone())
            }
            _ => status::without_details(Code::Ok, ""),
        }
    }

    /// All that the worker has to say about this execution.
    fn notes(&self, scan: OutputScan, facts: &ExecutionFacts, has_failed: bool) -> Notes {
        let mut causes = scan.notes;
        if scan.further_notes > 0 {
            causes.push(format!("and {} more", scan.further_notes));
        }
        if self.exit.timed_out {
            let limit = self.prepared.timeout();
            causes.push(format!("command took longer than its timeout of {limit:?}; if it needs more, raise its timeout"));
        }
        if self.exit.out_of_memory {
            causes.push("the memory limit killed a process of the action; if it needs more, raise the platform property memory".into());
        }
        let network = if facts.was_denied_network {
            Some("ran without the network, because the client lacks the permission network")
        } else {
            let may_matter = has_failed && !self.prepared.loaded.is_compiler();
            (may_matter && !facts.had_network).then_some("ran without the network")
        };
        let notes = (causes.into_iter().map(Note::Cause))
            .chain(network.map(|note| Note::Circumstance(note.into())))
            .chain(self.prepared.notes.iter().cloned());
        Notes::of(notes, |text| self.prepared.mask(text))
    }
}

/// The response's message. It always names a kept exec root, which the operator has asked for.
fn message(notes: Notes, has_failed: bool, kept_path: Option<PathBuf>) -> String {
    let mut message = notes.causes;
    if !has_failed {
        add_line(&mut message, &notes.circumstances);
    }
    if let Some(path) = kept_path {
        add_line(&mut message, &format!("exec root kept at {}", path.display()));
    }
    message
}

/// The outcome that carries the `ExecuteResponse` for the client.
fn encode_response(result: reapi::ActionResult, status: rpc::Status, message: String) -> Outcome {
    let response = reapi::ExecuteResponse {
        result: Some(result),
        status: Some(status),
        message,
        ..reapi::ExecuteResponse::default()
    };
    Outcome::Decided(response.encode_to_vec().into())
}

/// The outcome for a result that exceeds `MAX_RESULT_BYTES`.
fn refused_if_too_large(result: &reapi::ActionResult) -> Option<Outcome> {
    let bytes = result.encoded_len();
    if bytes <= MAX_RESULT_BYTES {
        return None;
    }
    let what = format!(
        "the result has {bytes} bytes, more than the limit of {MAX_RESULT_BYTES}: declare \
         directories as outputs instead of their files"
    );
    Some(refusal(status::without_details(Code::FailedPrecondition, what)))
}

/// The size to which stdout and stderr are truncated when an action wrote too much.
const TRUNCATED_STREAM_BYTES: u64 = 1 << 20;

/// Truncates stdout and stderr. Returns whether either was too long.
fn truncate_streams(folder: &ActionFolder, sandbox: Capabilities) -> Result<bool, Error> {
    let mut is_truncated = false;
    for part in [FolderPart::Stdout, FolderPart::Stderr] {
        if !sandbox.isolates_files {
            removal::clear_immutable_flags(&folder.part(part));
        }
        let truncate = || {
            // Without a sandbox, the action may have replaced the file with a symlink or FIFO.
            let flags = OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let file = rustix::fs::open(folder.part(part), flags, rustix::fs::Mode::empty())?;
            let is_long = u64::try_from(rustix::fs::fstat(&file)?.st_size).unwrap_or(0)
                > TRUNCATED_STREAM_BYTES;
            if is_long {
                rustix::fs::ftruncate(&file, TRUNCATED_STREAM_BYTES)?;
            }
            rustix::io::Result::Ok(is_long)
        };
        is_truncated |=
            truncate().map_err(|error| Error::fault("truncate stdout and stderr", error))?;
    }
    Ok(is_truncated)
}

fn metadata(
    finished: &FinishedCommand,
    notes: Option<&Notes>,
    settings: &Settings,
    clock: Clock,
    times: Times,
    uploads_from: SystemTime,
) -> reapi::ExecutedActionMetadata {
    let at = |time| Some(to_timestamp(time));
    let now = clock.now();
    let image = finished.prepared.image.as_ref().map(|image| image.digest_reference.as_str());
    let texts = [
        ("source", finished.prepared.loaded.command.source_file()),
        ("image", image),
        ("persistent_worker", finished.prepared.persistent_worker.as_deref()),
        ("input_layer", finished.prepared.input_layer.as_ref().map(|_| "used")),
        (
            "sandbox_cache",
            (finished.prepared.cache.as_ref())
                .map(|it| if it.is_shared { "shared" } else { "empty" }),
        ),
        (
            "input_times",
            finished.prepared.task().submission.has_distinct_times.then_some("distinct"),
        ),
        ("causes", notes.map(|it| &*it.causes)),
        ("circumstances", notes.map(|it| &*it.circumstances)),
    ];
    let ran_from = finished.exit.started.clamp(times.fetched, times.ran);
    reapi::ExecutedActionMetadata {
        worker: settings.worker.clone(),
        queued_timestamp: at(finished.prepared.task().queued_at.min(clock.started())),
        worker_start_timestamp: at(clock.started()),
        input_fetch_start_timestamp: at(clock.started()),
        input_fetch_completed_timestamp: at(times.fetched),
        execution_start_timestamp: at(ran_from),
        execution_completed_timestamp: at(times.ran),
        virtual_execution_duration: Some(to_duration(finished.exit.usage.wall)),
        output_upload_start_timestamp: at(uploads_from),
        output_upload_completed_timestamp: at(now),
        worker_completed_timestamp: at(now),
        auxiliary_metadata: vec![usage::to_any(&finished.exit.usage, &texts)],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_result_is_refused() {
        let with = |bytes| reapi::ActionResult { stdout_raw: vec![0; bytes], ..Default::default() };
        assert_eq!(refused_if_too_large(&with(MAX_RESULT_BYTES - 10)), None);
        let Some(Outcome::Decided(response)) = refused_if_too_large(&with(MAX_RESULT_BYTES)) else {
            panic!("it is taken");
        };
        let response = reapi::ExecuteResponse::decode(response).unwrap();
        assert_eq!(response.status.unwrap().code, Code::FailedPrecondition as i32);
        assert_eq!(response.result, None);
    }
}
