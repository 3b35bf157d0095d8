//! A request as a test sees it.

use std::fmt;

use bbb_dyn_async::dyn_async;
use object_store::{GetRange, PutMode, Result, path::Path};

/// The kinds of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Op {
    /// A GET or HEAD.
    Get,
    /// A write of a whole object.
    Put,
    /// A copy to the key.
    Copy,
    /// The start, a part or the completion of a multipart upload.
    Multipart,
    /// The abort of a multipart upload.
    Abort,
    /// A delete of one key.
    Delete,
    /// A whole listing.
    List,
}

impl Op {
    pub(crate) const fn writes(self) -> bool {
        matches!(self, Self::Put | Self::Copy | Self::Multipart)
    }
}

/// A request that has reached the server.
#[derive(Debug)]
pub struct Request {
    /// Its kind.
    pub op: Op,
    /// The key, or the prefix of a listing.
    pub key: Path,
    /// The size of a PUT.
    pub body_bytes: u64,
    /// The condition of a PUT.
    pub mode: PutMode,
    /// The range of a GET.
    pub range: Option<GetRange>,
}

impl Request {
    pub(crate) fn new(op: Op, key: &Path) -> Self {
        Self { op, key: key.clone(), body_bytes: 0, mode: PutMode::Overwrite, range: None }
    }
}

/// Behaviour that only one test needs.
#[dyn_async]
pub trait Script: Send + Sync + fmt::Debug {
    /// May delay, change or refuse a request.
    async fn before(&self, request: &mut Request) -> Result<()>;

    /// May delay the answer to a request that has succeeded.
    async fn after(&self, _op: Op) {}
}
