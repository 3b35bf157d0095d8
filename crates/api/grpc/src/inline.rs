//! Inlines output blobs into an `ActionResult`, for `GetActionResult` and `Execute`.
//!
//! Inlining is best effort: a blob that does not fit or cannot be read is returned only as a
//! digest.

use std::{collections::HashSet, sync::Arc};

use bbb_digest::Function;
use bbb_reapi::{
    digest,
    proto::reapi::{self, ActionResult, ExecuteResponse},
};
use bbb_store::{Cas, CasExt as _};
use bytes::Bytes;
use prost::Message as _;

use crate::limits::MAX_REPLY_BYTES;

/// The largest blob that is inlined, in bytes.
const MAX_INLINED_BYTES: u64 = 1 << 20;

/// The largest stdout or stderr that is inlined for a client that has not asked.
const MAX_UNASKED_BYTES: u64 = 16 << 10;

/// The bytes of a response that are reserved for fields around the result.
const ENVELOPE_BYTES: usize = 64 << 10;

/// The outputs that a client wants inlined.
#[derive(Clone, Debug, Default)]
pub(crate) struct InlineHints {
    pub(crate) stdout: bool,
    pub(crate) stderr: bool,
    /// Whether a small stdout or stderr is wanted although the client has not asked for it.
    pub(crate) small_streams: bool,
    /// The files, by their paths in the result.
    pub(crate) files: Vec<String>,
}

/// The outputs to inline and the CAS to read them from.
#[derive(Clone, Debug)]
pub(crate) struct Inlining {
    cas: Arc<dyn Cas>,
    function: Function,
    /// The largest stdout and stderr that are inlined.
    max_stdout_bytes: u64,
    max_stderr_bytes: u64,
    files: HashSet<String>,
}

impl Inlining {
    /// Returns `None` if `hints` requests nothing.
    pub(crate) fn new(cas: &Arc<dyn Cas>, function: Function, hints: InlineHints) -> Option<Self> {
        let InlineHints { stdout, stderr, small_streams, files } = hints;
        let unasked_bytes = if small_streams { MAX_UNASKED_BYTES } else { 0 };
        let max_bytes = |is_asked| if is_asked { MAX_INLINED_BYTES } else { unasked_bytes };
        (stdout || stderr || small_streams || !files.is_empty()).then(|| Self {
            cas: Arc::clone(cas),
            function,
            max_stdout_bytes: max_bytes(stdout),
            max_stderr_bytes: max_bytes(stderr),
            files: files.into_iter().collect(),
        })
    }

    /// Inlines into an encoded `ExecuteResponse`. Returns it unchanged if it cannot be decoded.
    pub(crate) async fn fill_response(&self, response: Bytes) -> Bytes {
        let Ok(mut decoded) = ExecuteResponse::decode(response.clone()) else { return response };
        let Some(result) = &mut decoded.result else { return response };
        if self.added_bytes(result) == 0 {
            return response;
        }
        self.fill(result).await;
        decoded.encode_to_vec().into()
    }

    /// An upper bound on the bytes that [`Inlining::fill`] adds to a result.
    pub(crate) fn added_bytes(&self, result: &ActionResult) -> u64 {
        let files = result.output_files.iter().filter(|file| self.files.contains(&file.path));
        let wanted = files
            .filter_map(|file| file.digest.as_ref())
            .chain(result.stdout_digest.iter().filter(|_| self.wants_stdout(result)))
            .chain(result.stderr_digest.iter().filter(|_| self.wants_stderr(result)));
        let sizes = wanted.map(|digest| digest.size_bytes.cast_unsigned());
        sizes.filter(|size| *size <= MAX_INLINED_BYTES).sum::<u64>().min(MAX_REPLY_BYTES as u64)
    }

    /// Inlines into a result: stdout first, then stderr, then files in their order, while they fit
    /// into a reply.
    pub(crate) async fn fill(&self, result: &mut ActionResult) {
        let free = MAX_REPLY_BYTES.saturating_sub(ENVELOPE_BYTES + result.encoded_len());
        let mut free = free as u64;
        if self.wants_stdout(result) {
            self.read(result.stdout_digest.as_ref(), &mut result.stdout_raw, &mut free).await;
        }
        if self.wants_stderr(result) {
            self.read(result.stderr_digest.as_ref(), &mut result.stderr_raw, &mut free).await;
        }
        for file in &mut result.output_files {
            if self.files.contains(&file.path) {
                self.read(file.digest.as_ref(), &mut file.contents, &mut free).await;
            }
        }
    }

    fn wants_stdout(&self, result: &ActionResult) -> bool {
        has_at_most(result.stdout_digest.as_ref(), self.max_stdout_bytes)
    }

    fn wants_stderr(&self, result: &ActionResult) -> bool {
        has_at_most(result.stderr_digest.as_ref(), self.max_stderr_bytes)
    }

    async fn read(&self, wire: Option<&reapi::Digest>, into: &mut Vec<u8>, free: &mut u64) {
        let Some(Ok(digest)) = wire.map(|wire| digest(self.function, wire)) else { return };
        let fits = digest.size_bytes() <= MAX_INLINED_BYTES.min(*free);
        if !into.is_empty() || digest.is_empty() || !fits {
            return;
        }
        match self.cas.get_bytes(digest, MAX_INLINED_BYTES).await {
            Ok(bytes) => {
                *free -= digest.size_bytes();
                *into = bytes.into();
            }
            Err(error) => {
                tracing::debug!(%digest, %error, "Failed to inline an output; returning only its digest");
            }
        }
    }
}

fn has_at_most(blob: Option<&reapi::Digest>, max_bytes: u64) -> bool {
    blob.is_some_and(|blob| blob.size_bytes.cast_unsigned() <= max_bytes)
}
