//! Makes up invocation ids for clients that send none, such as moon, so that their builds get pages.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use bbb_sync::lock;
use quick_cache::unsync::Cache;

use crate::shape::hash;

/// A request after a pause of this length begins a new invocation.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Traffic without pauses is cut into invocations of this length.
const MAX_LENGTH: Duration = Duration::from_secs(3600);
const MAX_CLIENTS: usize = 1024;

/// The current invocation of each instance and tool.
pub(crate) struct AnonymousInvocations(Mutex<Cache<u64, Current>>);

#[derive(Clone, Copy)]
struct Current {
    id: u64,
    first: Instant,
    last: Instant,
}

impl Default for AnonymousInvocations {
    fn default() -> Self {
        Self(Mutex::new(Cache::new(MAX_CLIENTS)))
    }
}

impl AnonymousInvocations {
    pub(crate) fn id(&self, instance: &str, tool: &str, now: Instant) -> String {
        let client = hash((instance, tool));
        let mut all = lock(&self.0);
        let continued = all
            .get(&client)
            .filter(|current| now - current.last < MAX_PAUSE && now - current.first < MAX_LENGTH);
        let current = match continued {
            Some(current) => Current { last: now, ..*current },
            None => Current { id: RandomState::new().hash_one(client), first: now, last: now },
        };
        all.insert(client, current);
        format!("{:016x}-auto", current.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_an_id_until_the_client_pauses() {
        let invocations = AnonymousInvocations::default();
        let start = Instant::now();
        let id = |tool, seconds| invocations.id("", tool, start + Duration::from_secs(seconds));
        let first = id("moon", 0);
        assert_ne!(id("other", 0), first);
        assert_eq!(id("moon", 50), first);
        assert_eq!(id("moon", 100), first);
        assert_ne!(id("moon", 160), first);
    }
}
