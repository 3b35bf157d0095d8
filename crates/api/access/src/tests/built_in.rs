//! What clients may do on a node without a policy file.

use std::{sync::Arc, time::Duration};

use bbb_telemetry::Client;
use http::HeaderMap;
use object_store::memory::InMemory;

use super::rig::*;
use crate::*;

const VISITOR: Rights = Rights::READ.with(Rights::PAGES);
const ADMINISTRATOR: Rights = VISITOR.with(Rights::ADMIN);

async fn node(rules: AccessRules) -> Rig {
    Rig::with(Arc::new(InMemory::new()), rules).await
}

fn with_headers() -> AccessRules {
    AccessRules {
        writers: vec!["x-key=old".parse().unwrap(), "x-key=new".parse().unwrap()],
        readers: vec!["x-key=look".parse().unwrap()],
        ..AccessRules::default()
    }
}

fn own_machine() -> Client {
    Client { is_own_machine: true, ..Client::default() }
}

/// The rights of one sender at the API and in the web UI.
async fn rights(rig: &Rig, headers: &HeaderMap, client: &Client) -> [Rights; 2] {
    let authenticator = rig.gate.authenticator();
    let caller = authenticator.authenticate(headers, client).await.unwrap();
    let visitor = authenticator.authenticate_web_ui(headers, client, 0).await.unwrap();
    [caller, visitor].map(|it| rig.gate.policy().rights(&it, &instance()))
}

#[tokio::test]
async fn by_default_only_the_own_machine_needs_no_token() {
    let rig = node(AccessRules::default()).await;
    for headers in [HeaderMap::new(), header("authorization", "Bearer of-a-tool")] {
        assert_eq!(rights(&rig, &headers, &own_machine()).await, [Rights::ALL, ADMINISTRATOR]);
        assert_eq!(rights(&rig, &headers, &Client::default()).await, [Rights::NONE; 2]);
    }
}

#[tokio::test]
async fn a_request_that_a_proxy_has_marked_is_not_from_the_own_machine() {
    let rig = node(AccessRules::default()).await;
    let names = "via forwarded x-forwarded-for x-forwarded-host x-forwarded-proto x-real-ip";
    for name in names.split(' ') {
        let headers = header(name, "127.0.0.1");
        assert_eq!(rights(&rig, &headers, &own_machine()).await, [Rights::NONE; 2], "{name}");
    }
}

#[tokio::test]
async fn a_web_site_does_not_reach_the_api_through_the_owners_browser() {
    let rig = node(AccessRules::default()).await;
    for (sign, host, expected) in [
        (("user-agent", "Mozilla/5.0"), "site.example:1234", Rights::NONE),
        (("origin", "http://site.example:1234"), "site.example:1234", Rights::NONE),
        (("user-agent", "Mozilla/5.0"), "10.0.0.1:1234", Rights::ALL),
        (("user-agent", "Mozilla/5.0"), "localhost:1234", Rights::ALL),
        (("user-agent", "ccache/4"), "node.example:1234", Rights::ALL),
    ] {
        let mut headers = header(sign.0, sign.1);
        headers.extend(header("host", host));
        assert_eq!(rights(&rig, &headers, &own_machine()).await[0], expected, "{sign:?} {host}");
    }
}

#[tokio::test]
async fn the_own_machine_gains_nothing_once_access_is_set() {
    for rig in [node(with_headers()).await, Rig::new("").await] {
        assert_eq!(rights(&rig, &HeaderMap::new(), &own_machine()).await, [Rights::NONE; 2]);
    }
}

#[tokio::test]
async fn a_token_has_the_default_rules_also_on_the_own_machine() {
    let rig = node(AccessRules::default()).await;
    let headers = bearing(&rig.token("pr/app").await);
    let send = async || rig.gate.authenticator().authenticate(&headers, &own_machine()).await;
    let caller = send().await.unwrap();
    assert_eq!(caller.scope_name(&instance()), "token:pr/app");
    let expected = "read, execute, upload, internet, run, events, pages";
    assert_eq!(rig.gate.policy().rights(&caller, &instance()).to_string(), expected);
    rig.identities.revoke(&Caller::ANONYMOUS, "pr/app").await.unwrap();
    assert!(refusal(send().await).contains("revoked"));
    let unknown = rig.identities.create_token(&Caller::ANONYMOUS, "ann", None).await;
    assert!(refusal(unknown).contains("begin its name with dev/"));
}

#[tokio::test]
async fn the_runner_of_a_token_has_no_more_rights_than_the_token() {
    let rig = node(AccessRules::default()).await;
    let (headers, client) = (bearing(&rig.token("dev/ann").await), own_machine());
    let authenticator = rig.gate.authenticator();
    let caller = authenticator.authenticate(&headers, &client).await.unwrap();
    let lifetime = Duration::from_mins(1);
    let token = authenticator.call_token((&caller, &client), &headers, &instance(), lifetime).await;
    let [of_runner, _] = rights(&rig, &bearing(&token.unwrap()), &client).await;
    assert_eq!(of_runner.to_string(), "read, execute, internet, events");
}

#[tokio::test]
async fn external_workers_are_expected_once_one_has_a_token() {
    let rig = node(AccessRules::default()).await;
    rig.token("dev/ann").await;
    assert!(!rig.gate.expects_workers());
    rig.token("worker/mac").await;
    assert!(rig.gate.expects_workers());
}

#[tokio::test]
async fn an_open_node_serves_anyone_with_any_token() {
    let rig = node(AccessRules::open()).await;
    for headers in [HeaderMap::new(), bearing("bbb_of_another_cluster")] {
        assert_eq!(rights(&rig, &headers, &Client::default()).await, [Rights::ALL, ADMINISTRATOR]);
    }
}

#[tokio::test]
async fn a_writer_needs_both_the_header_and_the_certificate() {
    let certificate_writers = vec!["ci-*".to_owned(), "admin".to_owned()];
    let without_headers = AccessRules { certificate_writers, ..AccessRules::open() };
    let AccessRules { writers, readers, .. } = with_headers();
    let both = node(AccessRules { writers, readers, ..without_headers.clone() }).await;
    let only_certificates = node(without_headers).await;
    for (rig, value, name, expected) in [
        (&both, "old", Some("ci-7"), Rights::ALL),
        (&both, "new", Some("admin"), Rights::ALL),
        (&both, "new", Some("admin2"), Rights::READER),
        (&both, "new", None, Rights::READER),
        (&both, "look", Some("admin"), Rights::READER),
        (&both, "wrong", Some("admin"), Rights::NONE),
        (&only_certificates, "wrong", Some("admin"), Rights::ALL),
        (&only_certificates, "wrong", Some("dev"), Rights::READER),
    ] {
        let client = Client { certificate_name: name.map(Into::into), ..Client::default() };
        let [rights, _] = rights(rig, &header("x-key", value), &client).await;
        assert_eq!(rights, expected, "{value} {name:?}");
    }
}

#[tokio::test]
async fn the_api_and_the_web_ui_are_opened_by_separate_flags() {
    let anonymous_reads = AccessRules { anonymous_reads: true, ..with_headers() };
    for (rules, value, expected) in [
        (with_headers(), "wrong", [Rights::NONE; 2]),
        (with_headers(), "look", [Rights::READER, VISITOR]),
        (with_headers(), "new", [Rights::ALL, ADMINISTRATOR]),
        (anonymous_reads, "wrong", [Rights::READER, Rights::NONE]),
        (AccessRules { open_pages: true, ..with_headers() }, "wrong", [Rights::NONE, VISITOR]),
        (AccessRules { open_pages: true, ..Default::default() }, "none", [Rights::NONE, VISITOR]),
    ] {
        let rig = node(rules.clone()).await;
        let found = rights(&rig, &header("x-key", value), &Client::default()).await;
        assert_eq!(found, expected, "{rules:?} {value}");
    }
}
