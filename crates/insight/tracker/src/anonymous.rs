//! Makes up invocation ids for build tools that send none, such as moon and Please, so that their builds get pages.
//!
//! The requests of one address and tool belong together until they pause. Please sends no metadata when it reads the cache,
//! and names its build only when it executes. Its requests belong together while one of their connections is open.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use bbb_reapi::RequestMetadata;
use bbb_sync::lock;
use bbb_telemetry::{Client, Connection};
use quick_cache::unsync::Cache;

use crate::shape::hash;

/// A request after a pause of this length begins a new invocation, unless the client has named its build.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Traffic without pauses is cut into invocations of this length. A named build may pause for this long.
const MAX_LENGTH: Duration = Duration::from_secs(3600);
const MAX_CLIENTS: usize = 1024;
/// The most invocations of one client at a time, and the most connections of each. Please opens ten.
const MAX_CONCURRENT: usize = 16;
const MAX_CONNECTIONS: usize = 64;

const PLEASE: &str = "please";

/// The current invocations of each instance, address and tool, the newest last.
pub(crate) struct AnonymousInvocations(Mutex<Cache<u64, Vec<AnonymousInvocation>>>);

struct AnonymousInvocation {
    id: u64,
    first: Instant,
    last: Instant,
    /// Please's id of the build, once it has executed something.
    build_id: Option<String>,
    /// Empty for other clients.
    connections: Vec<Connection>,
}

impl Default for AnonymousInvocations {
    fn default() -> Self {
        Self(Mutex::new(Cache::new(MAX_CLIENTS)))
    }
}

impl AnonymousInvocations {
    /// Fills in the invocation of a request that has none. From Please it also takes the label.
    pub(crate) fn complete(
        &self,
        instance: &str,
        metadata: &mut RequestMetadata,
        client: &Client,
        now: Instant,
    ) {
        let is_please = metadata.tool.split(' ').next() == Some(PLEASE);
        if is_please && metadata.target.is_empty() {
            metadata.target.clone_from(&metadata.action_id);
        }
        // A request without a tool name may be one of Please's cache reads, and is grouped with Please's requests.
        let connection =
            client.connection.as_ref().filter(|_| is_please || metadata.tool.is_empty());
        let build_id = Some(&*metadata.correlated_invocations).filter(|_| is_please);
        let tool = if connection.is_some() { PLEASE } else { &metadata.tool };
        let key = hash((instance, client.address, tool));
        let mut all = lock(&self.0);
        let mut current = all.remove(&key).map(|(_, current)| current).unwrap_or_default();
        let id = join(&mut current, connection, build_id, now);
        all.insert(key, current);
        metadata.invocation = format!("{id:016x}-auto");
    }
}

/// Adds a request to one of the `current` invocations or to a new one, and returns its id.
fn join(
    current: &mut Vec<AnonymousInvocation>,
    connection: Option<&Connection>,
    build_id: Option<&str>,
    now: Instant,
) -> u64 {
    current.retain(|invocation| invocation.continues(now));
    let uses =
        |it: &AnonymousInvocation| connection.is_some_and(|own| it.connections.contains(own));
    let is_named = |it: &AnonymousInvocation| it.build_id.as_deref() == build_id;
    // A request that names its build joins that build, or else the newest without a name. Any other joins the newest
    // invocation that uses its connection, or else the newest of all.
    let found = match build_id {
        Some(_) => (current.iter().rposition(is_named))
            .or_else(|| current.iter().rposition(|it| it.build_id.is_none())),
        None => current.iter().rposition(uses).or(current.len().checked_sub(1)),
    };
    let position = found.unwrap_or_else(|| {
        current.drain(..current.len().saturating_sub(MAX_CONCURRENT - 1));
        current.push(AnonymousInvocation::new(now));
        current.len() - 1
    });
    let is_new_connection = !uses(&current[position]);
    let invocation = &mut current[position];
    invocation.last = now;
    if invocation.build_id.is_none() {
        invocation.build_id = build_id.map(str::to_owned);
    }
    if is_new_connection && invocation.connections.len() < MAX_CONNECTIONS {
        invocation.connections.extend(connection.cloned());
    }
    invocation.id
}

impl AnonymousInvocation {
    fn new(now: Instant) -> Self {
        let id = RandomState::new().hash_one(now);
        Self { id, first: now, last: now, build_id: None, connections: Vec::new() }
    }

    fn continues(&self, now: Instant) -> bool {
        let is_connected =
            self.connections.is_empty() || self.connections.iter().any(Connection::is_open);
        let is_recent = match self.build_id {
            Some(_) => now - self.last < MAX_LENGTH,
            None => now - self.last < MAX_PAUSE && now - self.first < MAX_LENGTH,
        };
        is_connected && is_recent
    }
}

#[cfg(test)]
mod tests {
    use bbb_telemetry::OpenConnection;

    use super::*;

    /// The metadata of a request of Please: a lookup, or an execution in the build `build_id`.
    fn please(all: &AnonymousInvocations, on: &OpenConnection, build_id: &str) -> RequestMetadata {
        let mut metadata = RequestMetadata::default();
        if !build_id.is_empty() {
            metadata.tool = "please 17.0.0".into();
            metadata.action_id = "//p:a".into();
            metadata.correlated_invocations = build_id.into();
        }
        let client = Client { connection: Some(on.handle()), ..Client::default() };
        all.complete("", &mut metadata, &client, Instant::now());
        metadata
    }

    #[test]
    fn keeps_an_id_until_the_client_pauses() {
        let invocations = AnonymousInvocations::default();
        let start = Instant::now();
        let id = |tool: &str, host: u8, seconds| {
            let mut metadata = RequestMetadata { tool: tool.into(), ..Default::default() };
            let client = Client { address: Some([10, 0, 0, host].into()), ..Client::default() };
            invocations.complete("", &mut metadata, &client, start + Duration::from_secs(seconds));
            metadata.invocation
        };
        let first = id("moon", 1, 0);
        assert_ne!(id("other", 1, 0), first);
        assert_ne!(id("moon", 2, 0), first);
        assert_eq!(id("moon", 1, 50), first);
        assert_eq!(id("moon", 1, 100), first);
        assert_ne!(id("moon", 1, 160), first);
    }

    #[test]
    fn a_build_of_please_has_its_lookups_and_ends_with_its_connections() {
        let all = &AnonymousInvocations::default();
        let pool = [(); 2].map(|()| OpenConnection::default());
        let first = please(all, &pool[0], "").invocation;
        assert_eq!(please(all, &pool[1], "").invocation, first);
        let executed = please(all, &pool[1], "one");
        assert_eq!((&executed.invocation, &*executed.target), (&first, "//p:a"));
        drop(pool);
        let next = OpenConnection::default();
        assert_ne!(please(all, &next, "").invocation, first);
    }

    #[test]
    fn builds_of_please_that_overlap_are_separated_when_they_execute() {
        let all = &AnonymousInvocations::default();
        let [one, two] = [(); 2].map(|()| OpenConnection::default());
        let first = please(all, &one, "one").invocation;
        let second = please(all, &two, "two").invocation;
        assert_ne!(first, second);
        assert_eq!(please(all, &one, "").invocation, first);
        assert_eq!(please(all, &two, "").invocation, second);
    }
}
