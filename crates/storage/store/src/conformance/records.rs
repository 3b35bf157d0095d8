//! The conformance tests of [`Records`].

use bbb_digest::{Digest, Function};
use futures::future::try_join_all;

use crate::{Namespace, Record, RecordName, Records};

/// Runs every check of [`Records`] on two empty instances of one store. The records reference only the empty blob.
pub async fn records(records: &dyn Records, other_instance: &dyn Records) {
    for name in [Digest::of(Function::Sha256, b"action").into(), "größe/../a b".into()] {
        names_are_separate_by_namespace_and_instance(records, other_instance, &name).await;
        one_conditional_write_wins(records, &name).await;
    }
    references_round_trip(records).await;
    lists_by_prefix(records, other_instance).await;
}

fn record(value: &str) -> Record {
    Record::new(value.into(), [], [])
}

async fn value(records: &dyn Records, namespace: Namespace, name: &RecordName) -> Option<String> {
    let record = records.get(namespace, name).await.unwrap()?;
    Some(String::from_utf8(record.value().to_vec()).unwrap())
}

async fn names_are_separate_by_namespace_and_instance(
    records: &dyn Records,
    other_instance: &dyn Records,
    name: &RecordName,
) {
    for namespace in Namespace::ALL {
        assert_eq!(value(records, namespace, name).await, None, "{records} {namespace:?}");
        records.put(namespace, name, record("old")).await.unwrap();
        assert_eq!(value(records, namespace, name).await.unwrap(), "old");
        records.put(namespace, name, record(&format!("{namespace:?}"))).await.unwrap();
        assert_eq!(value(other_instance, namespace, name).await, None);
        other_instance.delete(namespace, name).await.unwrap();
    }
    for namespace in Namespace::ALL {
        assert_eq!(value(records, namespace, name).await.unwrap(), format!("{namespace:?}"));
        records.delete(namespace, name).await.unwrap();
        assert_eq!(value(records, namespace, name).await, None, "{records} kept {name}");
    }
}

async fn one_conditional_write_wins(records: &dyn Records, name: &RecordName) {
    let namespace = Namespace::Assets;
    let writes = (0..8).map(|at| records.put_if_absent(namespace, name, record(&at.to_string())));
    let are_stored = try_join_all(writes).await.unwrap();
    let winners: Vec<_> = (0..8).filter(|at| are_stored[*at]).map(|at| at.to_string()).collect();
    assert_eq!(winners, [value(records, namespace, name).await.unwrap()], "{records}");
    assert!(!records.put_if_absent(namespace, name, record("late")).await.unwrap());

    records.delete(namespace, name).await.unwrap();
    assert!(records.put_if_absent(namespace, name, record("again")).await.unwrap());
    assert_eq!(value(records, namespace, name).await.unwrap(), "again");
    records.delete(namespace, name).await.unwrap();
}

async fn references_round_trip(records: &dyn Records) {
    let function = Function::Sha256;
    let empty = Digest::empty(function);
    let name = "references".into();
    let written = Record::new(vec![0, 255], ["a", "b"].map(|label| (label.into(), empty)), [empty]);
    records.put(Namespace::LogPages, &name, written).await.unwrap();
    let read = records.get(Namespace::LogPages, &name).await.unwrap().unwrap();
    assert_eq!(read.value(), [0, 255]);
    assert_eq!(read.blobs(function), Some(vec![empty, empty]));
    assert_eq!(read.trees(function), Some(vec![empty]));
    assert_eq!(read.find_blob(|label| (label == "b").then_some(function)), Some(empty));
    assert_eq!(read.find_blob(|label| (label == "c").then_some(function)), None);
}

async fn lists_by_prefix(records: &dyn Records, other_instance: &dyn Records) {
    let namespace = Namespace::Assets;
    let digest = RecordName::from(Digest::of(Function::Blake3, b"asset"));
    for name in ["tag/b".into(), "tag/a".into(), "tags".into(), "tag/gone".into(), digest.clone()] {
        records.put(namespace, &name, record("")).await.unwrap();
    }
    records.delete(namespace, &"tag/gone".into()).await.unwrap();
    let tags = ["tag/a".into(), "tag/b".into()];
    assert_eq!(records.list(namespace, "tag/").await.unwrap(), tags, "{records}");
    assert_eq!(records.list(namespace, "").await.unwrap().len(), 4);
    assert_eq!(records.list(namespace, "blake3/").await.unwrap(), [digest]);
    assert_eq!(records.list(Namespace::Results, "").await.unwrap(), []);
    assert_eq!(other_instance.list(namespace, "").await.unwrap(), []);
}
