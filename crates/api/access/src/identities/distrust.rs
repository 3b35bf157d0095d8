//! Adds and removes [`DistrustedWriters`](crate::DistrustedWriters), whose earlier results are
//! cache misses. The route `/distrust/writer` calls it.

use std::time::{SystemTime, UNIX_EPOCH};

use super::Identities;
use crate::{
    Error,
    entries::{DistrustedWriter, WriterKind},
};

/// Every cache hit is compared with all distrusted writers, so their number is limited.
const MAX_DISTRUSTED: usize = 1000;

impl Identities {
    /// Distrusts what a writer wrote `before` a time, or with `None` trusts it again. A cutoff only
    /// moves forward.
    ///
    /// # Errors
    /// If there is nothing to withdraw, too many writers are distrusted, or the store fails.
    pub async fn distrust(
        &self,
        kind: WriterKind,
        name: &str,
        before: Option<SystemTime>,
    ) -> Result<(), Error> {
        let snapshot = self.access_store.catch_up().await?;
        let current = snapshot.distrusted.iter().find(|it| it.kind == kind && it.name == name);
        let before_ns = match (before, current) {
            (None, None) => {
                return Err(Error::Invalid(format!("the {kind} {name:?} is not distrusted")));
            }
            // An entry with the cutoff 0 withdraws the earlier one.
            (None, Some(_)) => 0,
            (Some(_), None) if snapshot.distrusted.len() >= MAX_DISTRUSTED => {
                return Err(Error::Invalid(format!(
                    "{MAX_DISTRUSTED} writers are distrusted; withdraw some"
                )));
            }
            (Some(time), current) => {
                let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
                u64::try_from(since.as_nanos())
                    .unwrap_or(u64::MAX)
                    .max(current.map_or(0, |it| it.before_ns))
            }
        };
        self.access_store
            .put_distrusted(DistrustedWriter { kind, name: name.to_owned(), before_ns })
            .await
    }
}
