//! The timeouts for connecting to other nodes, and for each kind of cache, asset and image call.
//! After most of them, the caller falls back to another node or to the bucket.

use std::time::Duration;

/// Timeouts for calls to other nodes.
#[derive(Clone, Copy, Debug)]
pub struct PeerTimeouts {
    /// For the TCP connection. Allows for a lost SYN, which is resent after a second (RFC 6298).
    pub connect: Duration,
    /// For the TLS handshake.
    pub handshake: Duration,
    /// Silence during a call after which an HTTP/2 ping is sent. Pings distinguish a dead node from
    /// one that waits for its bucket.
    pub ping_after: Duration,
    /// For the response to a ping.
    pub ping: Duration,
    /// For the first bytes of a blob from its owner, which may have to read the bucket.
    pub owner_first_byte: Duration,
    /// For the first bytes of a blob from a peer's disk.
    pub peer_disk_first_byte: Duration,
    /// For a batch of reads or `Locate` queries that a peer serves from its disk.
    pub disk_batch: Duration,
    /// Between two chunks of a blob.
    pub idle: Duration,
    /// For asking an owner which nodes hold a blob.
    pub locate: Duration,
    /// For asking a node about its pending write-backs. It is long, because the bucket does not
    /// have them yet and so is no fallback.
    pub pending: Duration,
    /// For the last of the nodes that have announced a pending entry. The entry is on two nodes, so
    /// a lookup can do without one.
    pub last_holder: Duration,
    /// For having a node in another zone upload a pending blob, and reading it from the bucket,
    /// which avoids the fee for traffic between zones. Well below `owner_first_byte`, so that time
    /// remains to read from that node instead.
    pub through_bucket: Duration,
    /// For copying a pending write-back to another node, in addition to a time for its size.
    pub replication: Duration,
    /// For delivering a batch of blob-location hints, or an announcement.
    pub hint_batch: Duration,
    /// How long a write waits for the delivery of its hints before it is acknowledged anyway.
    pub hint_wait: Duration,
    /// For a forwarded asset fetch, in addition to the fetch's own timeout.
    pub asset_forwarding: Duration,
    /// For an owner to resolve an image, which may take several requests to its registry.
    pub image_resolved: Duration,
    /// For an owner to make progress with an image's layers. It is long, because the owner reports
    /// no progress while it stores a large layer in the bucket.
    pub image_progress: Duration,
}

impl Default for PeerTimeouts {
    fn default() -> Self {
        Self {
            connect: Duration::from_millis(2_500),
            handshake: Duration::from_secs(2),
            ping_after: Duration::from_secs(1),
            ping: Duration::from_secs(2),
            owner_first_byte: Duration::from_secs(5),
            peer_disk_first_byte: Duration::from_secs(1),
            disk_batch: Duration::from_secs(2),
            idle: Duration::from_secs(5),
            locate: Duration::from_millis(500),
            pending: Duration::from_secs(5),
            last_holder: Duration::from_millis(200),
            through_bucket: Duration::from_secs(2),
            replication: Duration::from_secs(5),
            hint_batch: Duration::from_secs(1),
            hint_wait: Duration::from_millis(200),
            asset_forwarding: Duration::from_secs(10),
            image_resolved: Duration::from_secs(20),
            image_progress: Duration::from_secs(120),
        }
    }
}
