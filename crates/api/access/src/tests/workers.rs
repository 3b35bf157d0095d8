//! Which actions an external worker gets, and what it can read with a ticket.

use std::assert_matches;
use std::time::Duration;

use bbb_digest::Digest;
use bbb_platform::{ADMITTED_BY, EXTERNAL, names::POOL};
use bbb_reapi::{TICKET_HEADER, ToProto as _, proto::reapi};
use bbb_store::{CasExt as _, conformance::MemoryCas};
use futures::{StreamExt as _, stream};
use prost::Message as _;

use super::rig::*;
use crate::*;

const POLICY: &str = "rule = [
    { token = 'any/*', rights = 'work', share = true },
    { token = 'for-pulls', rights = 'work', scopes = 'pr/*' },
    { token = 'for-other', rights = 'work', instances = 'other' },
    { token = 'gpu', rights = 'work', pools = 'gpu' },
    { token = 'ci', rights = 'execute' },
    { token = 'pull', rights = 'execute', scope = 'pr/1', workers = 'any' },
    { token = 'fork', rights = 'execute', scope = 'fork', workers = 'external', pool = 'gpu' },
]";

/// A ticket, with the input root and the other blobs that it is for.
fn lease(blobs: &MemoryCas) -> (Ticket, Digest, [Digest; 4]) {
    let [file, command, layer] = ["file", "command", "layer"].map(|it| blobs.add(it));
    let node =
        reapi::FileNode { name: "a".into(), digest: Some(file.to_proto()), ..Default::default() };
    let root =
        blobs.add(reapi::Directory { files: vec![node], ..Default::default() }.encode_to_vec());
    let action = reapi::Action {
        command_digest: Some(command.to_proto()),
        input_root_digest: Some(root.to_proto()),
        ..Default::default()
    };
    let action = blobs.add(action.encode_to_vec());
    let expires = Ticket::expiry_after(Duration::from_hours(1));
    let ticket = Ticket {
        operation: 1,
        instance: instance(),
        action,
        image_layers: vec![layer.into()],
        expires,
    };
    (ticket, root, [file, command, layer, action])
}

/// Issues `ticket` to the worker `any/1`, and sends it with a token of the name `sender`.
async fn show(rig: &Rig, ticket: &Ticket, sender: &str) -> Result<Caller, Error> {
    let identities = rig.gate.authenticator().identities().unwrap();
    let text = ticket.issue(identities, rig.caller("any/1").await.identity().unwrap());
    let mut headers = bearing(&rig.token(sender).await);
    headers.extend(header(TICKET_HEADER, &text.unwrap()));
    rig.send(&headers).await
}

#[tokio::test]
async fn a_ticket_opens_the_inputs_of_its_action_and_nothing_else() {
    let rig = Rig::new(POLICY).await;
    let (ticket, root, inputs) = lease(&rig.blobs);
    let (worker, idle) = (show(&rig, &ticket, "any/1").await.unwrap(), rig.caller("any/1").await);
    assert!(worker.has_ticket() && !idle.has_ticket());
    let read = async |digest| rig.stores(&worker).cas.get_bytes(digest, 1000).await;
    // A client uploads an evicted directory again.
    let evicted = rig.blobs.remove(root);
    assert_matches!(read(root).await, Err(bbb_store::Error::Missing(_)));
    rig.blobs.add(evicted);
    for input in inputs {
        read(input).await.unwrap();
    }
    assert!(refusal(read(rig.blobs.add("other")).await).contains("is no input"));
    assert!(rig.stores(&worker).action_cache.get(ticket.action).await.is_err());
    assert!(rig.gate.stores(&worker, &"other".parse().unwrap()).is_err());
    assert!(!rig.stores(&worker).cas.verifies_reads());
    assert!(rig.gate.stores(&idle, &instance()).is_err());
}

#[tokio::test]
async fn a_worker_uploads_any_output() {
    let rig = Rig::new(POLICY).await;
    let cas = rig.stores(&show(&rig, &lease(&rig.blobs).0, "any/1").await.unwrap()).cas;
    let outputs = ["one", "other"].map(|it| rig.blobs.add(it));
    let [one, other] = outputs.map(|it| rig.blobs.remove(it));
    assert_eq!(cas.find_missing(&outputs).await.unwrap(), outputs);
    cas.put(outputs[0], one.into()).await.unwrap();
    cas.put_verified(outputs[1], stream::iter([Ok(other)]).boxed()).await.unwrap();
    assert_eq!(cas.find_missing(&outputs).await.unwrap(), []);
}

#[tokio::test]
async fn a_ticket_is_valid_only_for_its_worker_and_its_time() {
    let rig = Rig::new(POLICY).await;
    let (ticket, ..) = lease(&rig.blobs);
    assert!(refusal(show(&rig, &ticket, "any/2").await).contains("not that of a lease"));
    let old = Ticket { expires: ticket.expires - 3 * 3600, ..ticket };
    assert!(refusal(show(&rig, &old, "any/1").await).contains("has expired"));
    assert_eq!([1, 3].map(|hours| old.is_expired_for(Duration::from_hours(hours))), [true, false]);
}

#[tokio::test]
async fn a_sealed_task_is_no_ticket() {
    let rig = Rig::new(POLICY).await;
    let worker = rig.caller("any/1").await.identity.unwrap();
    let sealed = rig.identities.seal(SealedKind::Task, &worker, b"task").unwrap();
    assert_eq!(rig.identities.unseal(SealedKind::Task, &worker, &sealed).unwrap(), b"task");
    assert_eq!(rig.identities.unseal(SealedKind::Ticket, &worker, &sealed), None);
}

#[tokio::test]
async fn an_action_names_the_restrictive_rules_that_admit_it() {
    let rig = Rig::new(POLICY).await;
    let [pulls, gpu] =
        ["token\0for-pulls", "token\0gpu"].map(|it| blake3::hash(it.as_bytes()).to_hex());
    let [pulls, gpu] = [&pulls, &gpu].map(|hash| (ADMITTED_BY, &hash[..16]));
    for (client, names_pool, expected) in [
        ("ci", false, &[][..]),
        ("ci", true, &[gpu]),
        ("pull", false, &[pulls]),
        ("fork", false, &[gpu, EXTERNAL, (POOL, "gpu")]),
    ] {
        let caller = rig.caller(client).await;
        let found =
            rig.identities.routing_properties(caller.scope(&instance()), &instance(), names_pool);
        assert_eq!(Vec::from_iter(found.iter().map(|it| (it.0, &*it.1))), expected, "{client}");
    }
}
