//! The trait through which the maintenance of stored builds reaches the row writer, the CAS and the
//! cluster, which this crate does not know. The binary implements it.

use std::io;

use bbb_digest::{Digest, InstanceName};
use bbb_dyn_async::dyn_async;
use bbb_rows::AnyRow;

/// The node that maintenance runs on.
#[dyn_async]
pub trait MaintenanceHost: Send + Sync {
    /// Whether this node is the one that periodically scans all stored builds, to finalize or
    /// expire them. It does no harm if two nodes do so for a while.
    fn sweeps(&self) -> bool;

    /// Adds rows to the tables, and waits until they are durable.
    async fn record(&self, rows: Vec<AnyRow>);

    /// Marks blobs as used. Absent blobs are no failure.
    async fn renew(&self, instance: &InstanceName, digests: &[Digest]) -> io::Result<()>;
}
