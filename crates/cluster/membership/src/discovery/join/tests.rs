//! Tests of discovery by `--join`, with a fake resolver, on tokio's paused clock.
//!
//! A `Fixture` runs discovery for one node. `next` waits for the next address that it offers to
//! gossip, and `assert_quiet` checks that it offers none.

use std::{collections::HashMap, io, sync::Mutex};

use bbb_dyn_async::dyn_async;

use super::{
    super::tests::{Fixture, node},
    *,
};

/// A resolver whose answers change.
#[derive(Clone, Default)]
struct FakeResolver(Arc<Mutex<HashMap<String, Vec<SocketAddr>>>>);

impl FakeResolver {
    fn set(&self, host: &str, addresses: &[&str]) {
        let addresses = addresses.iter().map(|a| a.parse().unwrap()).collect();
        self.0.lock().unwrap().insert(host.to_owned(), addresses);
    }
}

#[dyn_async]
impl Resolve for FakeResolver {
    async fn resolve(&self, target: &HostPort) -> io::Result<Vec<SocketAddr>> {
        let known = self.0.lock().unwrap().get(&target.to_string()).cloned();
        known.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no such name"))
    }
}

/// The list of the comma-separated `host:port` entries in `list`.
fn parse_list(list: &str, bound: SocketAddr) -> Result<JoinList, JoinError> {
    let entries = list.split(',').map(str::trim).filter(|entry| !entry.is_empty());
    JoinList::new(entries.map(str::parse).collect::<Result<_, _>>()?, bound)
}

/// A node at 10.0.0.1 (and bound to 192.168.0.1) that goes through `list`.
fn fixture(list: &str, resolver: &FakeResolver) -> Fixture {
    let list = parse_list(list, "192.168.0.1:7946".parse().unwrap()).unwrap();
    Fixture::new(node("me", "10.0.0.1:7946"), list.with_resolver(Arc::new(resolver.clone())))
}

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn immediately_offers_all_addresses_except_its_own() {
    let resolver = FakeResolver::default();
    let own = ["10.0.0.1:7946", "192.168.0.1:7946", "[::ffff:10.0.0.1]:7946"];
    resolver
        .set("a:7946", &[&own[..], &["10.0.0.2:7946", "[fd00::2]:7946", "10.0.0.2:7946"]].concat());
    let mut fixture = fixture("a:7946", &resolver);
    let from = Instant::now();
    let found = BTreeSet::from([fixture.next().await, fixture.next().await]);
    assert_eq!(found, BTreeSet::from([address("10.0.0.2:7946"), address("[fd00::2]:7946")]));
    assert_eq!(from.elapsed(), Duration::ZERO);
    fixture.assert_quiet(Duration::from_secs(1)).await;
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn resolves_again_in_each_round_while_alone() {
    let resolver = FakeResolver::default();
    resolver.set("a:1", &["10.0.0.2:1"]);
    let mut fixture = fixture("nobody:1,a:1", &resolver);
    for _ in 0..3 {
        assert_eq!(fixture.next().await, address("10.0.0.2:1"));
    }
    resolver.set("a:1", &["10.0.0.3:1"]);
    let from = Instant::now();
    assert_eq!(fixture.next().await, address("10.0.0.3:1"));
    assert!(from.elapsed() < 2 * INTERVAL_ALONE);
    resolver.set("nobody:1", &["10.0.0.4:1"]);
    resolver.set("a:1", &[]);
    assert_eq!(fixture.next().await, address("10.0.0.4:1"));
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn node_with_peers_keeps_offering_non_members() {
    let resolver = FakeResolver::default();
    resolver.set("a:1", &["10.0.0.2:1", "10.0.0.3:1"]);
    let mut fixture = fixture("a:1", &resolver);
    fixture.next().await;
    fixture.next().await;
    fixture.set_peers([node("other", "10.0.0.2:1")]);
    let from = Instant::now();
    for _ in 0..3 {
        assert_eq!(fixture.next().await, address("10.0.0.3:1"));
    }
    assert!(from.elapsed() > 3 * INTERVAL_WITH_PEERS.mul_f64(0.7), "slower with peers");
    fixture.set_peers([node("other", "10.0.0.2:1"), node("third", "10.0.0.3:1")]);
    fixture.assert_quiet(INTERVAL_WITH_PEERS * 4).await;
    fixture.set_peers([]);
    let from = Instant::now();
    fixture.next().await;
    assert!(from.elapsed() < 2 * INTERVAL_ALONE, "alone again");
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn samples_names_with_many_addresses() {
    let resolver = FakeResolver::default();
    let many: Vec<String> = (1..=250).map(|i| format!("10.0.1.{i}:1")).collect();
    resolver.set("a:1", &many.iter().map(String::as_str).collect::<Vec<_>>());
    let mut fixture = fixture("a:1", &resolver);
    let mut found = BTreeSet::new();
    while found.len() < many.len() {
        let in_one_round = BTreeSet::from_iter([fixture.next().await]);
        found.extend(in_one_round);
    }
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn stops_while_the_offer_channel_is_full() {
    let resolver = FakeResolver::default();
    let many: Vec<String> = (1..=60).map(|i| format!("10.0.1.{i}:1")).collect();
    resolver.set("a:1", &many.iter().map(String::as_str).collect::<Vec<_>>());
    let fixture = fixture("a:1", &resolver);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(fixture.found.len(), fixture.found.max_capacity());
    fixture.stop().await;
}

#[test]
fn reads_lists() {
    let bound = address("127.0.0.1:7946");
    let list = parse_list(" a:1, ,[fd00::1]:2,", bound).unwrap();
    assert_eq!(list.to_string(), "join list a:1,[fd00::1]:2");
    assert!(parse_list("", bound).unwrap().is_empty());
    assert_eq!(parse_list("a:1,b", bound).err(), Some(JoinError::NotHostPort("b".to_owned())));
    let many = "a:1,".repeat(MAX_HOSTS + 1);
    assert_eq!(parse_list(&many, bound).err(), Some(JoinError::TooMany(MAX_HOSTS + 1)));
}

#[tokio::test(start_paused = true)]
async fn alone_warning_is_delayed_and_throttled() {
    let mut warning = AloneWarning::default();
    let mut warned = Vec::new();
    for second in 0..100 {
        if warning.is_due(second != 80) {
            warned.push(second);
        }
        tokio::time::advance(Duration::from_secs(1)).await;
    }
    // After 10 s alone, then a minute later. A peer at 80 s starts the 10 s again from 81 s.
    assert_eq!(warned, [10, 70, 91]);
}
