//! Tests of several nodes over one store, and of the stored format. Those with issuers start real nodes.

use object_store::{ObjectStoreExt as _, local::LocalFileSystem, memory::InMemory};

use super::*;
use crate::{Rights, WriterKind};

const POLICY: &str = r#"
[issuer.people]
url = "http://127.0.0.1:1"
audience = "builds"
[sign_in]
issuer = "people"
[[rule]]
token = "ci"
rights = "upload"
[[rule]]
issuer = "people"
claims = { groups = "eng" }
rights = "execute"
"#;

struct Rig {
    identities: Arc<Identities>,
    _tasks: TaskGroup,
    _folder: tempfile::TempDir,
}

impl Rig {
    async fn start(store: Arc<dyn ObjectStore>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("policy.toml");
        std::fs::write(&path, POLICY).unwrap();
        let tasks = TaskGroup::new("test");
        let identities = Identities::start(path, store, Audit::default(), &tasks).await.unwrap();
        Self { identities, _tasks: tasks, _folder: folder }
    }

    async fn name_of(&self, token: &str) -> Result<String, Error> {
        let (_, identity) =
            self.identities.identify(Some(token.as_bytes()), &Client::default()).await?;
        Ok(identity.name().to_string())
    }
}

#[tokio::test]
async fn a_token_works_on_another_node_at_once_and_ends_there_with_its_sessions() {
    let store = Arc::new(InMemory::new());
    let (one, other) = (Rig::start(store.clone()).await, Rig::start(store.clone()).await);
    let admin = Caller::ANONYMOUS;
    let token = one.identities.create_token(&admin, " ci ", None).await.unwrap();
    assert_eq!(other.name_of(&token).await.unwrap(), "token:ci");
    let stored = store.get(&TokenHash::of(&token).object_name().into()).await.unwrap();
    assert!(!String::from_utf8_lossy(&stored.bytes().await.unwrap()).contains(&token[4..]));

    let line = format!("build --remote_header='x-build-key={token}'");
    let cookie = one.identities.sign_in_with_token(&admin, &line, 100).await.unwrap();
    assert_eq!(other.identities.session(&cookie, 99).await.unwrap().name(), "token:ci");
    assert_eq!(other.identities.session(&cookie, 100).await, None);
    assert_eq!(other.identities.session(&cookie.replace("_100-", "_101-"), 99).await, None);
    assert!(other.name_of(&cookie).await.is_err());

    one.identities.revoke(&admin, "ci").await.unwrap();
    assert!(one.name_of(&token).await.is_err());
    other.identities.registry.catch_up().await.unwrap();
    assert!(other.name_of(&token).await.is_err());
    assert_eq!(other.identities.session(&cookie, 99).await, None);
}

#[tokio::test]
async fn a_token_without_a_rule_or_with_a_wrong_lifetime_is_not_made() {
    let rig = Rig::start(Arc::new(InMemory::new())).await;
    for (name, lifetime) in
        [("cj", None), ("c i", None), ("", None), ("ci", Some("soon")), ("ci", Some("0"))]
    {
        let made = rig.identities.create_token(&Caller::ANONYMOUS, name, lifetime).await;
        assert!(matches!(made, Err(Error::Invalid(_))), "{name} {lifetime:?}");
    }
}

#[tokio::test]
async fn known_tokens_outlast_a_failing_store_and_unknown_ones_are_not_called_wrong() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("store");
    std::fs::create_dir(&root).unwrap();
    let rig = Rig::start(Arc::new(LocalFileSystem::new_with_prefix(&root).unwrap())).await;
    let token = rig.identities.create_token(&Caller::ANONYMOUS, "ci", None).await.unwrap();
    // A link to itself makes every read fail.
    std::fs::remove_file(root.join("changed")).unwrap();
    std::os::unix::fs::symlink("changed", root.join("changed")).unwrap();
    assert!(matches!(rig.name_of(&crate::new_token()).await, Err(Error::Unavailable(_))));
    assert_eq!(rig.name_of(&token).await.unwrap(), "token:ci");
}

#[tokio::test]
async fn reads_the_sample_of_format_1() {
    let sample = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/released/access-1");
    let rig = Rig::start(Arc::new(LocalFileSystem::new_with_prefix(sample).unwrap())).await;
    assert_eq!(rig.name_of("bbb_named").await.unwrap(), "token:ci");
    assert_eq!(rig.name_of("bbb_expired").await, Err(Error::invalid("the token has expired")));
    let (_, person) =
        rig.identities.identify(Some(b"bbb_login"), &Client::default()).await.unwrap();
    assert!(&**person.name() == "people:1" && person.rights_everywhere().allow(Rights::EXECUTE));
    let distrusted = rig.identities.distrusted();
    let distrusted: Vec<_> =
        distrusted.iter().map(|it| (it.kind, &*it.name, it.before_ns)).collect();
    assert_eq!(distrusted, [(WriterKind::Scope, "pr/*", 7)]);
    assert_eq!(rig.identities.registry.contents().keys.len(), 1);
}
