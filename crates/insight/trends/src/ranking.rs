//! Top-N lists and groupings by name, both in bounded memory, and the filter by name. Reports use
//! them because clients choose the names, and there may be millions.

use hashbrown::HashMap;

/// The length of the rankings in reports.
pub(crate) const MAX_ROWS: usize = 50;
/// The most names that a grouping tells apart.
const MAX_GROUPS: usize = 20_000;

/// The entries with the highest scores. Equal scores are ordered by name.
pub(crate) struct TopN<S, T> {
    limit: usize,
    /// Score, name and entry, the highest score first.
    entries: Vec<(S, String, T)>,
}

impl<S: Default + PartialOrd, T> TopN<S, T> {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, entries: Vec::new() }
    }

    /// Adds the entry that `make` returns, unless its score is zero or too low.
    pub(crate) fn offer(&mut self, score: S, name: &str, make: impl FnOnce() -> T) {
        // The names are on the opposite sides, so that scores descend and names ascend.
        let rank = self.entries.partition_point(|(listed_score, listed_name, _)| {
            (listed_score, name) >= (&score, listed_name.as_str())
        });
        if rank < self.limit && score > S::default() {
            self.entries.insert(rank, (score, name.to_owned(), make()));
            self.entries.truncate(self.limit);
        }
    }

    pub(crate) fn into_vec(self) -> Vec<T> {
        self.entries.into_iter().map(|(_, _, entry)| entry).collect()
    }
}

/// Values by name. Names past [`MAX_GROUPS`] share the empty name.
#[derive(Default)]
pub(crate) struct BoundedGroups<T>(HashMap<String, T>);

impl<T: Default> BoundedGroups<T> {
    pub(crate) fn update(&mut self, name: &str, change: impl FnOnce(&mut T)) {
        if let Some(value) = self.0.get_mut(name) {
            change(value);
        } else {
            let name = if self.0.len() < MAX_GROUPS { name } else { "" };
            change(self.0.entry(name.to_owned()).or_default());
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &T)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value))
    }
}

/// Whether `name` contains `text`, ignoring ASCII case.
pub(crate) fn contains_ignoring_case(name: &str, text: &str) -> bool {
    text.is_empty()
        || name.as_bytes().windows(text.len()).any(|it| it.eq_ignore_ascii_case(text.as_bytes()))
}
