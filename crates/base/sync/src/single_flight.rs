//! Lets concurrent callers with the same key share one call.
//!
//! The callers drive the call: it continues while any of them waits and is cancelled with the last.
//! To finish it regardless, spawn a clone of the [`SharedCall`]. A call leaves the table before any
//! caller sees its result, so a caller that tries again never gets the same call.

use std::{
    collections::HashMap,
    hash::Hash,
    sync::{Arc, Mutex},
};

use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};

use crate::lock;

/// A call in flight. Await it for the result.
pub type SharedCall<V> = Shared<BoxFuture<'static, V>>;

/// The calls in flight, by key. Results are not cached.
#[derive(Debug)]
pub struct SingleFlight<K, V>(Arc<Mutex<CallsInFlight<K, V>>>);

#[derive(Debug)]
struct CallsInFlight<K, V> {
    /// Each call with its ID, which tells it from a later call for the same key.
    calls: HashMap<K, (u64, WeakShared<BoxFuture<'static, V>>)>,
    last_id: u64,
}

impl<K, V> Default for SingleFlight<K, V> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(CallsInFlight { calls: HashMap::new(), last_id: 0 })))
    }
}

impl<K: Clone + Eq + Hash + Send + 'static, V: Clone + Send + Sync + 'static> SingleFlight<K, V> {
    /// Joins the call for `key`, or starts `work` if there is none. The flag is true for a joined
    /// call, which may have read its data before this caller arrived.
    pub fn join_or_start(
        &self,
        key: K,
        work: impl Future<Output = V> + Send + 'static,
    ) -> (SharedCall<V>, bool) {
        let mut table = lock(&self.0);
        if let Some(call) = table.calls.get(&key).and_then(|(_, call)| call.upgrade()) {
            return (call, true);
        }
        table.last_id += 1;
        let id = table.last_id;
        let entry = RemoveOnDrop { table: Arc::clone(&self.0), key: key.clone(), id };
        let call = async move {
            let _entry = entry;
            work.await
        };
        let call = call.boxed().shared();
        // `downgrade` gives `None` only for a finished call, so this always inserts.
        table.calls.extend(call.downgrade().map(|weak| (key, (id, weak))));
        (call, false)
    }

    /// Whether no call is in flight.
    pub fn is_empty(&self) -> bool {
        lock(&self.0).calls.is_empty()
    }
}

struct RemoveOnDrop<K: Eq + Hash, V> {
    table: Arc<Mutex<CallsInFlight<K, V>>>,
    key: K,
    id: u64,
}

impl<K: Eq + Hash, V> Drop for RemoveOnDrop<K, V> {
    fn drop(&mut self) {
        let mut table = lock(&self.table);
        // A new call can take the key between the last caller's leaving and this lock.
        if table.calls.get(&self.key).is_some_and(|(id, _)| *id == self.id) {
            table.calls.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_is_shared_until_it_ends_or_loses_its_last_caller() {
        let calls = SingleFlight::default();
        let call = |value| calls.join_or_start("key", async move { value });
        let [first, second, slow] = [1, 2, 3].map(call);
        assert_eq!([first.1, second.1], [false, true]);
        drop(first);
        assert_eq!(second.0.now_or_never(), Some(1));
        assert_eq!(call(4).0.now_or_never(), Some(4));
        assert_eq!(slow.0.now_or_never(), Some(1));
        drop(call(5));
        assert!(calls.is_empty());
    }
}
