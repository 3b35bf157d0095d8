//! Stores one kind of daily sum, such as usage by target, in SQLite, and reads it back for
//! `bbb-trends`.
//!
//! Names are hashed to shards, and one SQLite row holds one shard of one day and instance. A scan
//! therefore reads few rows, and it needs memory for the names of only one shard at a time.

use std::collections::{BTreeMap, HashMap};
use std::marker::PhantomData;
use std::ops::Range;

use rusqlite::types::Type;
use rusqlite::{Connection, Error, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::merge::Merge;

/// A stored value of type `V` for each day and name. Days count from 1970 in UTC.
#[derive(Debug)]
pub struct Series<V> {
    pub(super) name: &'static str,
    shards: u32,
    value: PhantomData<V>,
}

impl<V: Merge + Serialize + DeserializeOwned> Series<V> {
    pub(super) const fn new(name: &'static str, shards: u32) -> Self {
        Self { name, shards, value: PhantomData }
    }

    /// Visits each name of one day.
    pub fn on_day(&self, db: &Connection, day: i64, mut visit: impl FnMut(&str, V)) -> Result<()> {
        (0..self.shards).try_for_each(|shard| self.read(db, day, shard, &mut visit))
    }

    /// Folds the days of each name in order, and visits each name once, in no particular order.
    pub fn fold<T: Default>(
        &self,
        db: &Connection,
        days: Range<i64>,
        mut add: impl FnMut(&mut T, i64, V),
        mut visit: impl FnMut(String, T),
    ) -> Result<()> {
        let mut exists =
            db.prepare_cached("SELECT 1 FROM rollups WHERE day = ?1 AND series = ?2")?;
        let mut stored_days = Vec::new();
        for day in days {
            stored_days.extend(exists.exists((day, self.name))?.then_some(day));
        }
        let mut folded: HashMap<String, T> = HashMap::new();
        for shard in 0..self.shards {
            for &day in &stored_days {
                self.read(db, day, shard, |name, value| match folded.get_mut(name) {
                    Some(state) => add(state, day, value),
                    None => add(folded.entry(name.to_owned()).or_default(), day, value),
                })?;
            }
            folded.drain().for_each(|(name, state)| visit(name, state));
        }
        Ok(())
    }

    /// Visits each name once with its sum over `days`, in no particular order.
    pub fn by_name(
        &self,
        db: &Connection,
        days: Range<i64>,
        visit: impl FnMut(String, V),
    ) -> Result<()> {
        self.fold(db, days, |sum: &mut V, _, value| sum.merge(&value), visit)
    }

    /// The sum over all names and `days`.
    pub fn total(&self, db: &Connection, days: Range<i64>) -> Result<V> {
        let mut sum = V::default();
        for day in days {
            self.on_day(db, day, |_, value| sum.merge(&value))?;
        }
        Ok(sum)
    }

    /// The sum of one name over `days`.
    pub fn get(&self, db: &Connection, days: Range<i64>, wanted: &str) -> Result<V> {
        let mut sum = V::default();
        for day in days {
            self.read(db, day, self.shard_of(wanted), |name, value| {
                if name == wanted {
                    sum.merge(&value);
                }
            })?;
        }
        Ok(sum)
    }

    pub(super) fn add(
        &self,
        db: &Connection,
        day: i64,
        instance: &str,
        sums: &Sums<V>,
    ) -> Result<()> {
        let mut shards: BTreeMap<u32, Vec<_>> = BTreeMap::new();
        for (name, value) in &sums.values {
            shards.entry(self.shard_of(name)).or_default().push((name, value));
        }
        let mut select = db.prepare_cached(
            "SELECT entries FROM rollups WHERE series = ?1 AND day = ?2 AND shard = ?3 AND instance = ?4",
        )?;
        let mut replace = db.prepare_cached("REPLACE INTO rollups VALUES (?1, ?2, ?3, ?4, ?5)")?;
        for (shard, added) in shards {
            let mut merged = BTreeMap::new();
            if let Some(row) = select.query((self.name, day, shard, instance))?.next()? {
                let keep = |name: &str, value: V| drop(merged.insert(name.to_owned(), value));
                decode(row.get_ref(0)?.as_blob()?, keep)?;
            }
            for (name, value) in added {
                merged.entry(name.clone()).or_default().merge(value);
            }
            let entries = merged
                .iter()
                .try_fold(Vec::new(), |bytes, entry| postcard::to_extend(&entry, bytes))
                .map_err(|error| Error::ToSqlConversionFailure(error.into()))?;
            replace.execute((self.name, day, shard, instance, entries))?;
        }
        Ok(())
    }

    fn shard_of(&self, name: &str) -> u32 {
        crc32fast::hash(name.as_bytes()) % self.shards
    }

    /// Visits each name of a shard once, with its sum over the instances.
    fn read(
        &self,
        db: &Connection,
        day: i64,
        shard: u32,
        mut visit: impl FnMut(&str, V),
    ) -> Result<()> {
        let mut select = db.prepare_cached(
            "SELECT entries FROM rollups WHERE day = ?1 AND series = ?2 AND shard = ?3",
        )?;
        let mut rows = select.query((day, self.name, shard))?;
        let Some(row) = rows.next()? else { return Ok(()) };
        let first: Vec<u8> = row.get(0)?;
        let mut sums = Sums::default();
        while let Some(row) = rows.next()? {
            decode(row.get_ref(0)?.as_blob()?, |name, value| sums.add(name, &value))?;
        }
        decode(&first, |name, mut value: V| {
            sums.values.remove(name).iter().for_each(|others| value.merge(others));
            visit(name, value);
        })?;
        sums.values.into_iter().for_each(|(name, value)| visit(&name, value));
        Ok(())
    }
}

fn decode<V: DeserializeOwned>(mut entries: &[u8], mut visit: impl FnMut(&str, V)) -> Result<()> {
    while !entries.is_empty() {
        let ((name, value), rest) = postcard::take_from_bytes::<(&str, V)>(entries)
            .map_err(|error| Error::FromSqlConversionFailure(0, Type::Blob, error.into()))?;
        visit(name, value);
        entries = rest;
    }
    Ok(())
}

/// The part of a [`Series`] that one rollup contributes.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Sums<V> {
    values: BTreeMap<String, V>,
    name_bytes: usize,
}

impl<V: Merge> Sums<V> {
    pub(super) fn add(&mut self, name: &str, value: &V) {
        self.update(name, |sum| sum.merge(value));
    }

    pub(super) fn update(&mut self, name: &str, change: impl FnOnce(&mut V)) {
        if let Some(value) = self.values.get_mut(name) {
            change(value);
        } else {
            self.name_bytes += name.len();
            change(self.values.entry(name.to_owned()).or_default());
        }
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        self.values.values()
    }

    pub(super) fn heap_bytes(&self, bytes_per_value: usize) -> usize {
        self.name_bytes + self.values.len() * bytes_per_value
    }
}
