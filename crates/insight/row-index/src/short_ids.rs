//! Finds builds and actions by the eight digits that pages print of their ids and hashes.

use std::collections::BTreeSet;

use bbb_rows::InvocationAttemptId;

use crate::{BuildFilter, Error, Result, RowIndex};

/// The length of a short id or hash.
pub const SHORT_DIGITS: usize = 8;
/// How many matches of an ambiguous id an error names.
const MAX_NAMED: usize = 5;
/// No index has the beginnings of hashes. So a search reads the latest builds, up to these limits.
const MAX_SEARCHED_BUILDS: usize = 100;
const MAX_SEARCHED_ROWS: u64 = 100_000;

impl RowIndex {
    /// The whole id of the build with this short id. Any other text matches nothing, because it may
    /// be the whole id of a build that has yet to start. The start time of an attempt is kept.
    ///
    /// # Errors
    /// [`Error::Query`] if several builds match.
    pub async fn whole_build_id(&self, typed: &str) -> Result<Option<String>> {
        let InvocationAttemptId { invocation, start_ms } = InvocationAttemptId::parse(typed.trim());
        let Some(short) = short_id(invocation) else { return Ok(None) };
        let filter = BuildFilter { id_prefix: Some(short), ..BuildFilter::default() };
        let builds = self.builds(&filter, None, MAX_NAMED).await?.builds;
        let whole =
            only_match(typed, builds.into_iter().map(|build| build.row.invocation).collect())?;
        Ok(whole.map(|id| InvocationAttemptId { invocation: &id, start_ms }.to_string()))
    }

    /// The whole hash of the action with this short hash, if one of the latest builds has it.
    ///
    /// # Errors
    /// [`Error::Query`] if several actions match.
    pub async fn whole_action_hash(&self, typed: &str) -> Result<Option<String>> {
        let Some(short) = short_id(typed) else { return Ok(None) };
        let builds = self.builds(&BuildFilter::default(), None, MAX_SEARCHED_BUILDS).await?.builds;
        let mut searched_rows = 0;
        for build in builds.iter().filter(|build| build.totals.rows() > 0) {
            let short = short.clone();
            let hashes = self.map_actions_of(&build.row.invocation, move |row| {
                let hash = row.action.split('/').next()?;
                hash.starts_with(&short).then(|| hash.to_owned())
            });
            let found = only_match(typed, hashes.await?.into_iter().collect())?;
            searched_rows += build.totals.rows();
            if found.is_some() || searched_rows >= MAX_SEARCHED_ROWS {
                return Ok(found);
            }
        }
        Ok(None)
    }
}

fn short_id(typed: &str) -> Option<String> {
    let text = typed.trim();
    (text.len() == SHORT_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit()))
        .then(|| text.to_ascii_lowercase())
}

fn only_match(typed: &str, mut matches: BTreeSet<String>) -> Result<Option<String>> {
    if matches.len() > 1 {
        let named = Vec::from_iter(matches.into_iter().take(MAX_NAMED)).join(", ");
        return Err(Error::Query(format!("{typed} is ambiguous; among its matches are {named}")));
    }
    Ok(matches.pop_first())
}
