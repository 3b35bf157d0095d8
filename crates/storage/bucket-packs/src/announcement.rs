//! The message by which a node notifies its peers of each pack that it writes, so that they can
//! update their index without polling the bucket. `bbb-node-rpc` implements the transport,
//! [`Announcer`].

use std::fmt;

use bbb_dyn_async::dyn_async;
use bytes::Bytes;

/// How far a node has written: the packs of `series` that have a number below `end` are in the
/// bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeriesPosition {
    /// The random name of the node's current series of packs.
    pub series: u64,
    /// The number of its next pack.
    pub end: u32,
}

/// Says that a pack is in the bucket.
#[derive(Clone, Debug)]
pub struct Announcement {
    /// The position after the pack.
    pub position: SeriesPosition,
    /// The pack's table and small records; empty if they are too large to send.
    pub head: Bytes,
}

/// Sends a node's announcements to the other members of its cluster.
#[dyn_async]
pub trait Announcer: Send + Sync + fmt::Debug + 'static {
    /// Returns `true` once all members have received the announcement, or `false` after a short
    /// timeout.
    async fn announce(&self, announcement: Announcement) -> bool;

    /// Asks the writer of `series` how many pack uploads it has started. `None` if the writer does
    /// not respond at once.
    async fn begun(&self, series: u64) -> Option<u32>;
}
