//! The secrets whose values are known, so that they can be removed wherever they stand.

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{Arc, OnceLock},
};

use bbb_masking::{Extent, Secrets};
use bbb_rows::spelling::decode_twice_encoded;

/// Shorter values would match ordinary words.
const VALUE_BYTES: Range<usize> = 8..4096;

/// Values of secrets. Clones share them, and their search, until one gets another value.
#[derive(Clone, Default)]
pub struct KnownSecrets(Arc<Known>);

#[derive(Clone, Default)]
struct Known {
    values: BTreeSet<String>,
    search: OnceLock<Secrets>,
}

impl KnownSecrets {
    /// Adds a value, unless it is too short or too long.
    pub fn add(&mut self, value: &str) {
        let value = value.trim_start_matches("Bearer ").trim_start_matches("Basic ").trim();
        if !VALUE_BYTES.contains(&value.len()) || self.0.values.contains(value) {
            return;
        }
        let known = Arc::make_mut(&mut self.0);
        known.values.insert(value.to_owned());
        known.search = OnceLock::new();
        // Bazel encodes non-ASCII text as UTF-8 twice in options, but once in console output.
        if let Some(printed) = decode_twice_encoded(value) {
            self.add(&printed);
        }
    }

    /// The values that were added.
    pub fn values(&self) -> &BTreeSet<String> {
        &self.0.values
    }

    /// The search for them.
    pub fn search(&self) -> &Secrets {
        self.0.search.get_or_init(|| Secrets::new(&self.0.values, Extent::WholeValues))
    }
}

impl<T: AsRef<str>> FromIterator<T> for KnownSecrets {
    fn from_iter<I: IntoIterator<Item = T>>(values: I) -> Self {
        let mut known = Self::default();
        values.into_iter().for_each(|value| known.add(value.as_ref()));
        known
    }
}
