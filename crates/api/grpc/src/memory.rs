//! Divides the node's memory for calls among requests, replies, uploads and compressed data. The
//! node makes one [`Budgets`] for clients and one for other nodes, and passes them to the routers.

use std::sync::Arc;

use bbb_disk::Disk;

use crate::{
    Budget,
    bytestream::{CompressedBlobs, UploadMemory},
    spool::SpoolSpace,
};

/// The memory budgets that the services of one or more routers share.
#[derive(Clone, Debug)]
pub struct Budgets {
    pub(crate) requests: Budget,
    /// Separate from `requests`, so that slow readers cannot block new requests, and because a call
    /// holds request memory while it waits for reply memory.
    pub(crate) replies: Budget,
    pub(crate) uploads: UploadMemory,
    /// Requests compressed with gzip, until they are inflated.
    pub(crate) gzip: Budget,
    pub(crate) compressed: CompressedBlobs,
}

/// Replies get the request memory divided by this.
const REPLY_DIVISOR: u64 = 4;

/// Compressed requests get the request memory divided by this.
const GZIP_DIVISOR: u64 = 8;

impl Budgets {
    /// `request_bytes` covers requests and their replies. `upload_bytes` covers the memory that
    /// unfinished uploads hold while they wait for their next message.
    pub fn new(request_bytes: u64, upload_bytes: u64) -> Self {
        let reply_bytes = request_bytes / REPLY_DIVISOR;
        let gzip_bytes = request_bytes / GZIP_DIVISOR;
        Self {
            requests: Budget::new(request_bytes - reply_bytes - gzip_bytes),
            replies: Budget::new(reply_bytes),
            uploads: UploadMemory::new(upload_bytes),
            gzip: Budget::new(gzip_bytes),
            compressed: CompressedBlobs::new(0),
        }
    }

    /// Keeps the data of slow clients in scratch files of `disk`. Without them it holds memory, and
    /// other calls may have to wait.
    #[must_use]
    pub fn with_spools(self, disk: Arc<Disk>) -> Self {
        let spools = SpoolSpace::new(disk);
        Self {
            requests: self.requests.with_spools(&spools),
            replies: self.replies.with_spools(&spools),
            gzip: self.gzip.with_spools(&spools),
            ..self
        }
    }

    /// The memory for requests, which the other protocols of the port share.
    pub fn request_memory(&self) -> bbb_sync::Budget {
        self.requests.memory()
    }

    /// Keeps up to `bytes` of blobs that were compressed for a reader, for the next one.
    #[must_use]
    pub fn with_compressed_blobs(self, bytes: u64) -> Self {
        Self { compressed: CompressedBlobs::new(bytes), ..self }
    }
}
