//! Which results, blobs and pages each kind of client gets.

use std::sync::Arc;

use bbb_digest::{Digest, Function};
use bbb_store::{ActionCache, ActionResult, Namespace, Provenance, Record, Reused, WithOffline};
use bbb_telemetry::Client;
use http::HeaderMap;

use super::rig::*;
use crate::*;

const POLICY: &str = "rule = [
    { token = 'ci', rights = ['upload', 'execute', 'network', 'pages'] },
    { token = 'pr/*', rights = 'upload', scope = '{identity}' },
    { token = 'dev', rights = 'execute', instances = 'main', max_slots = 4, weight = 2 },
    { token = 'admin', rights = 'admin' },
    { certificate = 'runner', rights = 'read' },
]";

fn action() -> Digest {
    Digest::of(Function::Sha256, b"action")
}

async fn upload(rig: &Rig, caller: &Caller, key: Digest) -> bbb_store::Result<()> {
    let mut result = ActionResult::default();
    rig.gate.attach_provenance(
        caller,
        &instance(),
        "build",
        /* may_replace */ true,
        &mut result,
    );
    rig.stores(caller).action_cache.put(key, result).await
}

/// Who wrote the result that `cache` serves.
async fn writer(cache: Arc<dyn ActionCache>) -> Option<Provenance> {
    Provenance::of(&*cache.get(action()).await.unwrap()?)
}

#[tokio::test]
async fn a_scoped_result_names_its_writer_and_is_served_only_in_its_scope() {
    let rig = Rig::new(POLICY).await;
    let [ci, one, two] =
        [rig.caller("ci").await, rig.caller("pr/1").await, rig.caller("pr/2").await];
    upload(&rig, &ci, action()).await.unwrap();
    upload(&rig, &one, action()).await.unwrap();
    for (reader, expected) in [(&ci, "token:ci"), (&one, "token:pr/1"), (&two, "token:ci")] {
        assert_eq!(writer(rig.stores(reader).action_cache).await.unwrap().identity, expected);
    }
    let on_pages = |caller| rig.gate.results_of_scope(caller, &instance(), "token:pr/1");
    let Provenance { scope, node, invocation, is_uploaded, .. } =
        writer(on_pages(&ci).unwrap()).await.unwrap();
    assert_eq!((&*scope, &*node, &*invocation, is_uploaded), ("token:pr/1", "one", "build", true));
    assert!(refusal(on_pages(&two)).contains("token:pr/2 lacks the permission pages"));
}

#[tokio::test]
async fn a_later_shared_result_overrides_that_of_a_scope_only_if_it_may_replace() {
    let rig = Rig::new(POLICY).await;
    let [ci, pull] = [rig.caller("ci").await, rig.caller("pr/1").await];
    upload(&rig, &pull, action()).await.unwrap();
    for (may_replace, expected) in [(false, "token:pr/1"), (true, "main")] {
        // `attach` keeps the time of a reused result.
        let written_ms = (entries::now() + 1) * 1000;
        let reused = Some(Reused::default());
        let mut result = ActionResult::default();
        Provenance {
            identity: "main".into(),
            may_replace,
            written_ms,
            reused,
            ..Provenance::default()
        }
        .attach(&mut result);
        rig.stores(&ci).action_cache.put(action(), result).await.unwrap();
        assert_eq!(writer(rig.stores(&pull).action_cache).await.unwrap().identity, expected);
    }
}

#[tokio::test]
async fn only_an_uploader_without_a_scope_writes_shared_records() {
    let (rig, key) = (Rig::new(POLICY).await, action().into());
    for (name, expected) in
        [("ci", [true; 3]), ("pr/1", [true, true, false]), ("dev", [true, false, false])]
    {
        let caller = rig.caller(name).await;
        let stores = rig.stores(&caller);
        let writes = [
            stores.cas.put(action(), b"action".to_vec().into()).await,
            upload(&rig, &caller, action()).await,
            stores
                .records
                .put(Namespace::Assets, &key, Record::of_value(name.as_bytes().to_vec()))
                .await,
        ];
        assert_eq!(writes.map(|it| it.is_ok()), expected, "{name}");
        let record = stores.records.get(Namespace::Assets, &key).await.unwrap();
        assert_eq!(*record.unwrap().value, *b"ci");
    }
}

#[tokio::test]
async fn only_a_client_that_executes_without_the_network_gets_offline_results() {
    let rig = Rig::new(POLICY).await;
    upload(&rig, &rig.caller("ci").await, WithOffline::key(action())).await.unwrap();
    for (name, is_hit) in [("dev", true), ("ci", false), ("pr/1", false)] {
        let cache = rig.stores(&rig.caller(name).await).action_cache;
        assert_eq!(writer(cache).await.is_some(), is_hit, "{name}");
    }
}

#[tokio::test]
async fn an_administrator_removes_the_earlier_results_of_all_scopes() {
    let rig = Rig::new(POLICY).await;
    let [admin, ci, pull] =
        [rig.caller("admin").await, rig.caller("ci").await, rig.caller("pr/1").await];
    upload(&rig, &ci, action()).await.unwrap();
    upload(&rig, &pull, action()).await.unwrap();
    let remove = async |by| rig.gate.removals(by, &instance())?.remove(action()).await;
    let is_removed =
        async |it| Removals::is_tombstone(&writer(rig.stores(it).action_cache).await.unwrap());
    assert!(refusal(remove(&ci).await).contains("may only read"));
    assert!(remove(&admin).await.unwrap());
    assert!(is_removed(&ci).await && is_removed(&pull).await);

    // A reused result keeps the time at which its original was written.
    let now_ms = entries::now() * 1000;
    for (written_ms, expected) in [(now_ms - 3_600_000, true), (now_ms + 3_600_000, false)] {
        let reused = Some(Reused { scope: "token:pr/1".into(), ..Reused::default() });
        let mut result = ActionResult::default();
        Provenance { written_ms, reused, ..Provenance::default() }.attach(&mut result);
        rig.stores(&pull).action_cache.put(action(), result).await.unwrap();
        assert_eq!(is_removed(&pull).await, expected);
    }
}

#[tokio::test]
async fn rights_and_quotas_end_at_the_instances_of_their_rule() {
    let rig = Rig::new(POLICY).await;
    let (dev, policy, other) = (rig.caller("dev").await, rig.gate.policy(), "x".parse().unwrap());
    assert_eq!(policy.rights_anywhere(&dev).to_string(), "read, execute");
    assert_eq!(policy.rights_everywhere(&dev).to_string(), "no rights");
    assert_eq!(
        dev.allowance(&instance()),
        Allowance { weight: 2, max_slots: 4, highest_priority: 0 }
    );
    assert!(refusal(rig.gate.stores(&dev, &other)).contains("no rule of the policy gives it"));
}

#[tokio::test]
async fn a_browser_writes_nothing_and_reads_only_with_the_right_pages() {
    let rig = Rig::new(POLICY).await;
    let rights = async |cookie: String| {
        rig.gate.policy().rights_everywhere(&rig.visitor(&cookie).await).to_string()
    };
    for (name, expected) in [("ci", "read, pages"), ("admin", "admin"), ("pr/1", "no rights")] {
        let token = rig.token(name).await;
        let cookie = rig.identities.sign_in_with_token(&Caller::ANONYMOUS, &token, 9).await;
        assert_eq!(rights(cookie.unwrap()).await, expected);
    }
    assert_eq!(rights("forged".into()).await, "no rights");
    let authenticator = rig.gate.authenticator();
    assert_eq!(authenticator.sign_in_header_name(), Some("x-key"));
    assert_eq!(rights(authenticator.sign_in("root", 9).unwrap()).await, "read, pages, admin");
}

#[tokio::test]
async fn a_signed_in_browser_keeps_its_identity_behind_a_proxy_that_adds_a_token() {
    let rig = Rig::new(POLICY).await;
    let authenticator = rig.gate.authenticator();
    let mut headers = bearing(&rig.token("ci").await);
    let cookie = authenticator.sign_in("root", 9).unwrap();
    headers.extend(header("cookie", &format!("theme=dark; bbb_session={cookie}")));
    let visitor = authenticator.authenticate_web_ui(&headers, &Client::default(), 0).await;
    assert_eq!(visitor.unwrap().name(), "header:required");
}

#[tokio::test]
async fn a_share_link_reads_one_build_until_it_expires() {
    let rig = Rig::new(POLICY).await;
    let authenticator = rig.gate.authenticator();
    let link = authenticator.share_link_token(&rig.caller("ci").await, "one", 9).unwrap();
    let open = |build, now| authenticator.authenticate_share_link(&link, build, now);
    assert_eq!(rig.gate.policy().rights(&open("one", 8).unwrap(), &instance()), Rights::READ);
    assert_eq!([open("one", 9), open("two", 8)], [None, None]);
}

#[tokio::test]
async fn the_value_of_a_required_header_also_counts_as_a_bearer_token() {
    let rig = Rig::new(POLICY).await;
    assert_eq!(rig.name_of("Bearer root").await.unwrap(), "header:required");
    for wrong in ["Bearer roo", "Digest root", "Digest OnJvb3Q="] {
        assert!(rig.name_of(wrong).await.is_err(), "{wrong}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_certificate_counts_below_a_token_and_a_revoked_one_spoils_both() {
    let rig = Rig::new(POLICY).await;
    let (none, token) = (HeaderMap::new(), bearing(&rig.token("ci").await));
    let client = Client {
        certificate_name: Some("runner".into()),
        certificate_fingerprint: Some([0x77; 32]),
        ..Client::default()
    };
    let authenticator = rig.gate.authenticator();
    let send = async |headers| authenticator.authenticate(headers, &client).await;
    for (headers, credential, unused) in
        [(&none, Credential::Certificate, ""), (&token, Credential::Token, "certificate:runner")]
    {
        let caller = send(headers).await.unwrap();
        assert_eq!(caller.credential(), credential);
        assert!(rig.gate.stores(&caller, &instance()).is_ok());
        assert_eq!(
            authenticator.unused_credentials(&caller, headers, &client).await.concat(),
            unused
        );
    }
    rig.change_policy("").await;
    assert!(rig.gate.stores(&send(&none).await.unwrap(), &instance()).is_err());
    rig.change_policy(&format!("revoked_certificates = ['{}']", "7".repeat(64))).await;
    assert!(refusal(send(&token).await).contains("certificate is revoked"));
}

#[tokio::test]
async fn whoami_names_at_most_four_ignored_tokens() {
    let rig = Rig::new(POLICY).await;
    let mut headers = header("authorization", &rig.token("ci").await);
    headers.extend(bearing(&vec![rig.token("dev").await; 6].join(",")));
    let (caller, client) = (rig.send(&headers).await.unwrap(), Client::default());
    let unused = rig.gate.authenticator().unused_credentials(&caller, &headers, &client).await;
    assert_eq!(unused, ["token:dev in the header x-build-key"; 4]);
}
