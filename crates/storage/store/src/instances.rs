//! Maps the instance name of a request to that instance's stores.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, Mutex, PoisonError},
};

use bbb_digest::InstanceName;

use crate::{ActionCache, BucketIndex, Cas, Records, Trees};

/// The stores of one instance.
#[derive(Clone, Debug)]
pub struct Stores {
    /// Blobs by digest.
    pub cas: Arc<dyn Cas>,
    /// Action results, behind all the node's layers for them.
    pub action_cache: Arc<dyn ActionCache>,
    /// Named records, straight from the bucket or else the disk. Use `action_cache` for results.
    pub records: Arc<dyn Records>,
    /// The file trees among its blobs.
    pub trees: Arc<Trees>,
}

impl Stores {
    /// The index of the bucket behind these stores, if the bucket's current format has one.
    pub fn index(&self) -> Option<&dyn BucketIndex> {
        self.trees.index()
    }
}

/// Builds and caches each instance's stores on first use.
///
/// Instances are isolated: nothing written in one is visible in another. Any valid name is
/// accepted. The stores are only views, so an instance uses no storage until it is written to.
pub struct Instances {
    build: Box<dyn Fn(&InstanceName) -> Stores + Send + Sync>,
    cached: Mutex<HashMap<InstanceName, Stores>>,
}

/// The cache is cleared at this size, so that a client cannot exhaust memory by inventing names.
const MAX_CACHED_INSTANCES: usize = 1024;

impl Instances {
    /// Uses `build` to create the stores of an instance.
    pub fn new(build: impl Fn(&InstanceName) -> Stores + Send + Sync + 'static) -> Self {
        Self { build: Box::new(build), cached: Mutex::default() }
    }

    /// The stores of an instance.
    pub fn get(&self, name: &InstanceName) -> Stores {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(stores) = cached.get(name) {
            return stores.clone();
        }
        if cached.len() >= MAX_CACHED_INSTANCES {
            cached.clear();
        }
        cached.entry(name.clone()).or_insert_with(|| (self.build)(name)).clone()
    }
}

impl fmt::Debug for Instances {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Instances").finish_non_exhaustive()
    }
}
