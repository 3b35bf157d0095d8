//! Stores one kind of daily sum, such as usage by target, in SQLite, and reads it back for
//! `bbb-trends`.
//!
//! Names are hashed to shards, and one SQLite row holds one shard of one day and instance. A scan
//! therefore reads few rows, and it needs memory for the names of only one shard at a time.
//! Small additions to a large shard get rows of their own, which are merged once they add up.

use std::collections::{BTreeMap, HashMap};
use std::marker::PhantomData;
use std::ops::Range;

use rusqlite::types::Type;
use rusqlite::{Connection, Error, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::merge::Merge;

/// A shard below this size is merged with each addition.
const MIN_APPENDED_TO_BYTES: usize = 4 << 10;
/// The most SQLite rows of one shard.
const MAX_ROWS_OF_SHARD: usize = 16;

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
        const SHARD: &str =
            "FROM rollups WHERE series = ?1 AND day = ?2 AND shard = ?3 AND instance = ?4";
        let mut measure = db.prepare_cached(&format!("SELECT length(entries) {SHARD}"))?;
        let mut remove = db.prepare_cached(&format!("DELETE {SHARD} RETURNING entries"))?;
        let mut insert = db.prepare_cached("INSERT INTO rollups VALUES (?1, ?2, ?3, ?4, ?5)")?;
        for (shard, added) in shards {
            let key = (self.name, day, shard, instance);
            // Merging also gives a value its stored form, such as the order of arrivals.
            let mut merged = Sums::<V>::default();
            added.into_iter().for_each(|(name, value)| merged.add(name, value));
            let mut entries = encode(merged.values.iter())?;
            let sizes = measure.query_map(key, |row| Ok(row.get::<_, u32>(0)? as usize))?;
            if must_merge(&sizes.collect::<Result<Vec<_>>>()?, entries.len()) {
                let mut stored = remove.query(key)?;
                while let Some(row) = stored.next()? {
                    decode(row.get_ref(0)?.as_blob()?, |name, value| merged.add(name, &value))?;
                }

                entries = encode(merged.values.iter())?;
            }
            insert.execute((self.name, day, shard, instance, entries))?;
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

/// Whether an addition is merged with the rows of its shard, which have these sizes.
fn must_merge(sizes: &[usize], added_bytes: usize) -> bool {
    let Some(&largest) = sizes.iter().max() else { return false };
    let unmerged_bytes = sizes.iter().sum::<usize>() - largest + added_bytes;
    largest < MIN_APPENDED_TO_BYTES
        || unmerged_bytes > largest / 2
        || sizes.len() >= MAX_ROWS_OF_SHARD
}

fn encode<'a, V: Serialize + 'a>(
    mut entries: impl Iterator<Item = (&'a String, &'a V)>,
) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let encoded = entries.try_for_each(|entry| postcard::to_extend(&entry, &mut bytes));
    encoded.map(|()| bytes).map_err(|error| Error::ToSqlConversionFailure(error.into()))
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
