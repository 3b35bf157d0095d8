//! [`DistrustedWriters`]: the identities, scopes and nodes whose earlier results and assets are
//! cache misses.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bbb_store::Provenance;

use crate::{Error, access_store::AccessStore, entries::DistrustedWriter};

/// This node's copy of the list, which [`Identities`](crate::Identities) keeps current.
pub struct DistrustedWriters(pub(crate) Arc<AccessStore>);

impl DistrustedWriters {
    /// Reads the changes of other nodes now, those of tokens too.
    ///
    /// # Errors
    /// If the store fails. The known list stays in force.
    pub async fn catch_up(&self) -> Result<(), Error> {
        self.0.list_if_changed().await
    }

    /// The time before which the results and assets of `writer` are not trusted; the Unix epoch if
    /// all are trusted.
    pub fn cutoff_for(&self, writer: &Provenance) -> SystemTime {
        let snapshot = self.0.snapshot();
        let cutoffs = snapshot.distrusted.iter().filter(|it| it.matches(writer));
        UNIX_EPOCH + Duration::from_nanos(cutoffs.map(|it| it.before_ns).max().unwrap_or(0))
    }

    /// All distrusted writers.
    pub fn all(&self) -> Vec<DistrustedWriter> {
        self.0.snapshot().distrusted.clone()
    }

    /// A lowercase message for each stored entry, including tokens, that was found deleted since
    /// the last call.
    pub fn take_losses(&self) -> Vec<String> {
        self.0.take_losses()
    }
}

impl fmt::Debug for DistrustedWriters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DistrustedWriters").finish_non_exhaustive()
    }
}
