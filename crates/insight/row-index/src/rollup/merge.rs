//! Values that can be added up in any order. All daily sums of the index are built from them,
//! because rows arrive in any order.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The longest time that one action or test counts for. Clients report some of these times.
pub(super) const MAX_DURATION_US: u64 = 86_400_000_000;

/// A commutative and associative sum whose zero is `Default`.
pub trait Merge: Default {
    /// Adds `other`.
    fn merge(&mut self, other: &Self);
}

/// Declares a struct that merges field by field.
macro_rules! mergeable {
    ($(#[$doc:meta])+ $name:ident { $($(#[$about:meta])* $vis:vis $field:ident: $type:ty,)+ }) => {
        $(#[$doc])+
        #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        pub struct $name {
            $($(#[$about])* $vis $field: $type,)+
        }

        impl Merge for $name {
            fn merge(&mut self, other: &Self) {
                $(Merge::merge(&mut self.$field, &other.$field);)+
            }
        }
    };
}
pub(super) use mergeable;

mergeable! {
    /// A number of values and their sum.
    #[derive(Copy)]
    Tally {
        /// The number of values.
        pub count: u64,
        /// The sum of the values, which saturates at `u64::MAX`.
        pub sum: u64,
    }
}

impl Tally {
    /// The tally of one value.
    pub fn one(value: u64) -> Self {
        Self { count: 1, sum: value }
    }

    /// The mean; 0 without values.
    pub fn mean(self) -> u64 {
        self.sum / self.count.max(1)
    }
}

/// The greatest value seen.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Max<T>(pub T);

impl<T: Clone + Default + Ord> Merge for Max<T> {
    fn merge(&mut self, other: &Self) {
        if other.0 > self.0 {
            self.0.clone_from(&other.0);
        }
    }
}

impl Merge for u64 {
    fn merge(&mut self, other: &Self) {
        *self = self.saturating_add(*other);
    }
}

impl<T: Merge> Merge for Vec<T> {
    fn merge(&mut self, other: &Self) {
        self.resize_with(self.len().max(other.len()), T::default);
        self.iter_mut().zip(other).for_each(|(own, other)| own.merge(other));
    }
}

impl<K: Clone + Ord, V: Merge> Merge for BTreeMap<K, V> {
    fn merge(&mut self, other: &Self) {
        for (key, value) in other {
            self.entry(key.clone()).or_default().merge(value);
        }
    }
}

/// Tallies under small numbers, sorted. Smaller than a map, and faster to decode.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Tallies(Vec<(u16, Tally)>);

impl Tallies {
    pub(super) fn iter(&self) -> impl Iterator<Item = (u16, Tally)> {
        self.0.iter().copied()
    }

    /// The tally under `wanted`; zero if there is none.
    pub(super) fn get(&self, wanted: u16) -> Tally {
        self.iter().find_map(|(key, tally)| (key == wanted).then_some(tally)).unwrap_or_default()
    }

    pub(super) fn add(&mut self, key: u16, tally: Tally) {
        match self.0.binary_search_by_key(&key, |&(key, _)| key) {
            Ok(index) => self.0[index].1.merge(&tally),
            Err(index) => self.0.insert(index, (key, tally)),
        }
    }
}

impl Merge for Tallies {
    fn merge(&mut self, other: &Self) {
        if self.0.is_empty() {
            self.0.clone_from(&other.0);
        } else {
            other.0.iter().for_each(|&(key, tally)| self.add(key, tally));
        }
    }
}
