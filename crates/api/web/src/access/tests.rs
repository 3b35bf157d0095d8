//! Tests of visitors and of the defences for browsers, and a visitor for the tests of other
//! modules.

use std::assert_matches;
use std::fmt;

use bbb_access::{AccessRules, Authenticator, Policy};
use bbb_digest::{Digest, Function};
use bbb_dyn_async::dyn_async;
use bbb_store::{
    ActionResult, Blob, Cas, Content, Encoding, Error, Instances, ReadOptions, Result, Source,
    TreeCache, Trees,
};

use super::*;

/// The content of every blob in the stores of these tests.
pub(crate) const CONTENT: &[u8] = b"content";

/// A store that accepts every write, and answers every read of a blob with [`CONTENT`].
#[derive(Debug)]
struct Constant;

#[dyn_async]
impl Cas for Constant {
    async fn get(&self, _: Digest, _: ReadOptions) -> Result<Blob> {
        let content = Content::Bytes(CONTENT.into());
        Ok(Blob { size_bytes: CONTENT.len() as u64, encoding: Encoding::Identity, content })
    }

    async fn put(&self, _: Digest, _: Source) -> Result<()> {
        Ok(())
    }

    async fn find_missing(&self, _: &[Digest]) -> Result<Vec<Digest>> {
        Ok(Vec::new())
    }
}

#[dyn_async]
impl ActionCache for Constant {
    async fn get(&self, _: Digest) -> Result<Option<Arc<ActionResult>>> {
        Ok(None)
    }

    async fn put(&self, _: Digest, _: ActionResult) -> Result<()> {
        Ok(())
    }
}

impl fmt::Display for Constant {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("constant")
    }
}

fn instances() -> Arc<Instances> {
    Arc::new(Instances::new(|name| {
        let trees = Trees::new(name.clone(), Arc::new(Constant), Arc::new(TreeCache::new(0)));
        Stores {
            cas: Arc::new(Constant),
            action_cache: Arc::new(Constant),
            records: Arc::new(bbb_store::conformance::MemoryRecords::default()),
            trees: Arc::new(trees),
        }
    }))
}

/// Lets everybody read all instances but the one with this name.
#[derive(Debug)]
struct AllBut(&'static str);

impl Policy for AllBut {
    fn rights(&self, _: &Caller, instance: &InstanceName) -> Rights {
        if instance.as_str() == self.0 { Rights::NONE } else { Rights::READER }
    }

    fn rights_anywhere(&self, _: &Caller) -> Rights {
        Rights::READER
    }

    fn rights_everywhere(&self, _: &Caller) -> Rights {
        Rights::NONE
    }
}

fn visitor(gate: &Gate, headers: &HeaderMap, now: u64) -> Visitor {
    futures::executor::block_on(Visitor::of(gate, headers, &Client::default(), now))
}

/// A visitor who may read all instances but one.
pub(crate) fn visitor_refused_in(instance: &'static str) -> Visitor {
    let gate = Gate::with_policy(
        Authenticator::of_flags(AccessRules::open()),
        AllBut(instance),
        instances(),
    );
    visitor(&gate, &HeaderMap::new(), 0)
}

fn protected() -> Gate {
    let writers = vec!["x-key=a=b".parse().unwrap()];
    Gate::new(AccessRules { writers, ..AccessRules::default() }, instances())
}

fn headers(name: &'static str, value: &str) -> HeaderMap {
    let value = value.as_bytes().try_into().unwrap();
    HeaderMap::from_iter([(http::HeaderName::from_static(name), value)])
}

#[test]
fn header_or_session_makes_a_member() {
    let gate = protected();
    let token = gate.authenticator().sign_in("a=b", 100).unwrap();
    let cookie = format!("other=é; bbb_session={token}");
    let reader = |name, value: &str, now| visitor(&gate, &headers(name, value), now).access_level();
    assert_eq!(reader("x-key", "a=b", 0), AccessLevel::Unrestricted);
    assert_eq!(reader("x-key", "a=c", 0), AccessLevel::SharedBuildOnly);
    assert_eq!(reader("cookie", &cookie, 99), AccessLevel::SignedIn);
    assert_eq!(reader("cookie", &cookie, 100), AccessLevel::SharedBuildOnly);
}

#[test]
fn a_visitor_gets_no_stores_of_a_refused_instance() {
    let visitor = visitor_refused_in("closed");
    assert!(visitor.stores(&"open".parse().unwrap()).is_ok());
    assert_matches!(visitor.stores(&"closed".parse().unwrap()), Err(Error::Denied(_)));
}

#[tokio::test]
async fn stores_need_a_credential_and_are_read_only_for_every_visitor() {
    let gate = protected();
    let instance = InstanceName::default();
    assert!(visitor(&gate, &HeaderMap::new(), 0).stores(&instance).is_err());
    let writer = visitor(&gate, &headers("x-key", "a=b"), 0);
    let guest =
        Visitor::from_share_link(&gate, &writer.share_link_token("one", 9).unwrap(), "one", 0)
            .unwrap();
    assert_eq!(guest.access_level(), AccessLevel::SharedBuildOnly);
    for visitor in [writer, guest] {
        let cas = visitor.stores(&instance).unwrap().cas;
        let put = cas.put(Digest::empty(Function::Sha256), Vec::new().into()).await;
        assert_matches!(put, Err(Error::Denied(_)));
    }
}

#[test]
fn unprotected_loopback_refuses_foreign_names() {
    let public_url = Some("https://builds.example".to_owned());
    let access = BrowserAccess { loopback: true, public_url, ..BrowserAccess::default() };
    let allows = |host: &str| access.allows_host(&host.parse().unwrap(), false);
    assert!(["localhost:1", "127.0.0.1:1", "[::1]:1", "Builds.Example"].into_iter().all(allows));
    assert!(!["a.example", "localhost.example", "127.0.0.1.example"].into_iter().any(allows));
}

#[test]
fn the_owners_browser_is_refused_under_a_foreign_name_at_any_address() {
    let allows = |host: &str| BrowserAccess::default().allows_host(&host.parse().unwrap(), true);
    assert!(allows("10.0.0.1:1234") && !allows("a.example:1234"));
}

#[test]
fn a_container_with_a_public_url_on_loopback_refuses_foreign_names() {
    let allows = |url: &str, host: &str| {
        let access = BrowserAccess { public_url: Some(url.into()), ..BrowserAccess::default() };
        access.allows_host(&host.parse().unwrap(), false)
    };
    for url in ["http://localhost:1234", "http://127.0.0.1:1234", "http://[::1]:1234"] {
        assert!(allows(url, "localhost:1234") && !allows(url, "a.example:1234"), "{url}");
    }
    assert!(allows("http://builds.example", "a.example"));
}

#[test]
fn forms_must_come_from_the_same_origin() {
    let host = Authority::from_static("node:1234");
    let allows = |origin| BrowserAccess::default().allows_origin(&headers("origin", origin), &host);
    assert!(allows("http://node:1234"));
    assert!(!["null", "http://node:80", "http://other:1234"].into_iter().any(allows));
}
