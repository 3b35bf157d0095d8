//! Distrust of single writers: the results and assets that an identity, a scope or a node wrote before a time are
//! cache misses.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bbb_store::Provenance;

use super::Identities;
use crate::{
    entries::{Distrusted, WriterKind},
    error::Error,
};

/// Every cache hit is compared with all distrusted writers.
const MAX_DISTRUSTED: usize = 1000;

impl Identities {
    /// The time before which the results and assets of `writer` are not trusted.
    pub fn cutoff_for(&self, writer: &Provenance) -> SystemTime {
        let contents = self.registry.contents();
        let cutoffs = contents.distrusted.iter().filter(|it| it.matches(writer));
        UNIX_EPOCH + Duration::from_nanos(cutoffs.map(|it| it.before_ns).max().unwrap_or(0))
    }

    /// The distrusted writers that this node knows.
    pub fn distrusted(&self) -> Vec<Distrusted> {
        self.registry.contents().distrusted.clone()
    }

    /// Distrusts what a writer wrote `before` a time, or with `None` trusts it again. A cutoff only moves forward.
    ///
    /// # Errors
    /// If there is nothing to withdraw, too many writers are distrusted, or the store fails.
    pub async fn distrust(
        &self,
        kind: WriterKind,
        name: &str,
        before: Option<SystemTime>,
    ) -> Result<(), Error> {
        let contents = self.registry.catch_up().await?;
        let current = contents.distrusted.iter().find(|it| it.kind == kind && it.name == name);
        let before_ns = match (before, current) {
            (None, None) => {
                return Err(Error::Invalid(format!("the {kind} {name:?} is not distrusted")));
            }
            (None, Some(_)) => 0,
            (Some(_), None) if contents.distrusted.len() >= MAX_DISTRUSTED => {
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
        self.registry.put_distrusted(Distrusted { kind, name: name.to_owned(), before_ns }).await
    }
}
