//! Makes up invocation ids for build tools that send none, such as moon and Please, so that their
//! builds appear in the web UI.
//!
//! The requests of one address and tool belong together until they pause. Please sends no metadata
//! when it reads the cache, and names its build only when it executes. Its requests belong together
//! while one of their connections is open.
//!
//! recc runs once for each compilation, and sends `HOST:PARENT_PID` as its id. Under `make` and
//! Ninja that parent is often a shell for the one command, so the id is replaced too. Its processes
//! may each reach another node.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Mutex;
use std::time::{Duration, Instant, UNIX_EPOCH};

use bbb_reapi::RequestMetadata;
use bbb_sync::lock;
use bbb_telemetry::{Client, Connection};
use quick_cache::unsync::Cache;

use crate::shape::{Fingerprint, hash};

/// A request after a pause of this length begins a new invocation, unless the client has named its
/// build.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Traffic without pauses is cut into invocations of this length. A named build may pause for this
/// long.
const MAX_INVOCATION_DURATION: Duration = Duration::from_secs(3600);
const MAX_CLIENTS: usize = 1024;
/// The most invocations of one client at a time, and the most connections of each. Please opens
/// ten.
const MAX_INVOCATIONS_PER_CLIENT: usize = 16;
const MAX_CONNECTIONS: usize = 64;

const PLEASE: &str = "please";
const RECC: &str = "recc";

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

/// The host of a request of recc whose invocation id names only a process.
pub(crate) fn host_of_recc(metadata: &RequestMetadata) -> Option<&str> {
    let is_recc = metadata.tool.split(' ').next() == Some(RECC);
    let (host, pid) = is_recc.then_some(&metadata.invocation)?.rsplit_once(':')?;
    pid.parse::<u32>().is_ok().then_some(host)
}

impl AnonymousInvocations {
    /// Fills in the invocation of a request that names no build. For Please it also fills in the
    /// target, which Please sends as the action id.
    pub(crate) fn complete(
        &self,
        instance: &str,
        metadata: &mut RequestMetadata,
        client: &Client,
        now: Instant,
    ) {
        let id = if let Some(host) = host_of_recc(metadata) {
            let unix_time = UNIX_EPOCH.elapsed().unwrap_or_default();
            self.of_recc([instance, host, &metadata.correlated_invocations], client, now, unix_time)
        } else if metadata.invocation.is_empty() {
            self.of_unnamed(instance, metadata, client, now)
        } else {
            return;
        };
        metadata.invocation = format!("{id:016x}-auto");
    }

    /// The id is computed, so that nodes agree on it: always if the user has set
    /// `RECC_CORRELATED_INVOCATIONS_ID`, and otherwise if their first requests of the build arrive
    /// in the same minute.
    fn of_recc(
        &self,
        names @ [_, _, build_id]: [&str; 3],
        client: &Client,
        now: Instant,
        unix_time: Duration,
    ) -> u64 {
        let mut id = Fingerprint::default();
        names.iter().for_each(|name| id.add(name));
        if !build_id.is_empty() {
            return id.finish();
        }
        id.add(client.address.map(|address| address.to_string()).unwrap_or_default());
        let key = id.finish();
        // The builds of one client begin at least `MAX_PAUSE` apart, and so get different ids.
        id.add((unix_time.as_secs() / MAX_PAUSE.as_secs()).to_le_bytes());
        self.update(key, |current| join(current, None, None, now, id.finish()))
    }

    fn of_unnamed(
        &self,
        instance: &str,
        metadata: &mut RequestMetadata,
        client: &Client,
        now: Instant,
    ) -> u64 {
        let is_please = metadata.tool.split(' ').next() == Some(PLEASE);
        if is_please && metadata.target.is_empty() {
            metadata.target.clone_from(&metadata.action_id);
        }
        // A request without a tool name may be one of Please's cache reads, and is grouped with
        // Please's requests.
        let connection =
            client.connection.as_ref().filter(|_| is_please || metadata.tool.is_empty());
        let build_id = is_please.then_some(&*metadata.correlated_invocations);
        let tool = if connection.is_some() { PLEASE } else { &metadata.tool };
        let key = hash((instance, client.address, tool));
        let new_id = RandomState::new().hash_one(now);
        self.update(key, |current| join(current, connection, build_id, now, new_id))
    }

    fn update(&self, key: u64, join: impl FnOnce(&mut Vec<AnonymousInvocation>) -> u64) -> u64 {
        let mut all = lock(&self.0);
        let mut current = all.remove(&key).map(|(_, current)| current).unwrap_or_default();
        let id = join(&mut current);
        all.insert(key, current);
        id
    }
}

/// Adds a request to one of the `current` invocations or to a new one with `new_id`, and returns
/// its id.
fn join(
    current: &mut Vec<AnonymousInvocation>,
    connection: Option<&Connection>,
    build_id: Option<&str>,
    now: Instant,
    new_id: u64,
) -> u64 {
    current.retain(|invocation| invocation.continues(now));
    let uses =
        |it: &AnonymousInvocation| connection.is_some_and(|own| it.connections.contains(own));
    let is_named = |it: &AnonymousInvocation| it.build_id.as_deref() == build_id;
    // A request that names its build joins that build, or else the newest without a name. Any other
    // joins the newest invocation that uses its connection, or else the newest of all.
    let found = match build_id {
        Some(_) => (current.iter().rposition(is_named))
            .or_else(|| current.iter().rposition(|it| it.build_id.is_none())),
        None => current.iter().rposition(uses).or(current.len().checked_sub(1)),
    };
    let position = found.unwrap_or_else(|| {
        current.drain(..current.len().saturating_sub(MAX_INVOCATIONS_PER_CLIENT - 1));
        current.push(AnonymousInvocation::new(new_id, now));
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
    fn new(id: u64, now: Instant) -> Self {
        Self { id, first: now, last: now, build_id: None, connections: Vec::new() }
    }

    fn continues(&self, now: Instant) -> bool {
        let is_connected =
            self.connections.is_empty() || self.connections.iter().any(Connection::is_open);
        let is_recent = match self.build_id {
            Some(_) => now - self.last < MAX_INVOCATION_DURATION,
            None => now - self.last < MAX_PAUSE && now - self.first < MAX_INVOCATION_DURATION,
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
    fn only_an_id_of_recc_that_names_a_process_is_replaced() {
        let all = AnonymousInvocations::default();
        let id = |tool: &str, invocation: &str| {
            let (tool, invocation) = (tool.into(), invocation.into());
            let mut metadata = RequestMetadata { tool, invocation, ..Default::default() };
            all.complete("", &mut metadata, &Client::default(), Instant::now());
            metadata.invocation
        };
        assert_eq!(id("recc 1.3", "ann:7"), id("recc 1.3", "ann:8"));
        assert_ne!(id("recc 1.3", "ann:7"), id("recc 1.3", "bob:7"));
        assert_eq!(id("recc 1.3", "job:a"), "job:a");
        assert_eq!(id("bazel 9", "ann:7"), "ann:7");
    }

    #[test]
    fn nodes_agree_on_the_builds_of_recc() {
        let nodes = [(); 2].map(|()| AnonymousInvocations::default());
        let start = Instant::now();
        let id = |node: usize, instance, build_id, seconds| {
            let time = Duration::from_secs(seconds);
            nodes[node].of_recc([instance, "ann", build_id], &Client::default(), start + time, time)
        };
        let first = id(0, "", "", 1);
        assert_eq!([id(1, "", "", 30), id(0, "", "", 60), id(1, "", "", 70)], [first; 3]);
        assert_ne!(id(0, "other", "", 30), first);
        assert_ne!(id(0, "", "", 120), first);
        assert_eq!(id(0, "", "nightly", 1), id(1, "", "nightly", 9000));
        assert_ne!(id(0, "", "nightly", 1), id(0, "", "release", 1));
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
