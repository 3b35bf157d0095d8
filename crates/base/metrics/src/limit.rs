//! Limits the cardinality of metrics whose label values come from clients. Series beyond the limit
//! are merged into one called `other`.

use std::{
    collections::HashSet,
    hash::{BuildHasher as _, RandomState},
    sync::{Mutex, PoisonError},
};

/// The value of every label in the series that collects all further ones.
const OTHER: &str = "other";

/// Longer label values are cut.
const MAX_VALUE_BYTES: usize = 128;

/// Admits the first combinations of label values that it sees.
#[derive(Debug)]
pub struct SeriesLimit {
    max_series: usize,
    hasher: RandomState,
    admitted: Mutex<HashSet<u64>>,
}

impl SeriesLimit {
    /// A limit of `max_series`, not counting the series `other`.
    pub fn new(max_series: usize) -> Self {
        Self { max_series, hasher: RandomState::new(), admitted: Mutex::default() }
    }

    /// Returns `values`, or `other` for each of them if they would start a series beyond the limit.
    pub fn admit<'a, const N: usize>(&self, values: [&'a str; N]) -> [&'a str; N] {
        let values = values.map(|value| &value[..value.floor_char_boundary(MAX_VALUE_BYTES)]);
        let hash = self.hasher.hash_one(values);
        let mut admitted = self.admitted.lock().unwrap_or_else(PoisonError::into_inner);
        if admitted.len() < self.max_series {
            admitted.insert(hash);
        }
        if admitted.contains(&hash) { values } else { [OTHER; N] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_first_series_and_merges_the_rest() {
        let limit = SeriesLimit::new(2);
        assert_eq!(limit.admit(["a", "x"]), ["a", "x"]);
        assert_eq!(limit.admit(["a", "y"]), ["a", "y"]);
        assert_eq!(limit.admit(["b", "x"]), ["other", "other"]);
        assert_eq!(limit.admit(["a", "x"]), ["a", "x"]);
    }

    #[test]
    fn cuts_long_values_between_characters() {
        // 42 characters of 3 bytes fit in `MAX_VALUE_BYTES`.
        assert_eq!(SeriesLimit::new(1).admit([&"€".repeat(100)]), ["€".repeat(42)]);
    }
}
