//! The conformance tests of [`Records`].

use bbb_digest::{Digest, Function};

use crate::{ActionResult, Namespace, Record, RecordName, Records, Section};

/// Runs every check of [`Records`] on two empty instances of one store. The records reference only
/// the empty blob.
pub async fn records(records: &dyn Records, other_instance: &dyn Records) {
    keys_are_separate_by_section_and_instance(records, other_instance).await;
    for name in [Digest::of(Function::Sha256, b"asset").into(), "größe/../a b".into()] {
        a_record_round_trips(records, &name).await;
    }
}

async fn keys_are_separate_by_section_and_instance(
    records: &dyn Records,
    other_instance: &dyn Records,
) {
    let key = Digest::of(Function::Sha256, b"action");
    let message = |text: &str| ActionResult { stdout_raw: text.into(), ..ActionResult::default() };
    let read = async |records: &dyn Records, section| {
        records.get_message(section, key).await.unwrap().as_deref().cloned()
    };
    for section in Section::ALL {
        assert_eq!(read(records, section).await, None, "{records} {section:?}");
        records.put_message(section, key, message("old")).await.unwrap();
        assert_eq!(read(records, section).await, Some(message("old")));
        records.put_message(section, key, message(&format!("{section:?}"))).await.unwrap();
        assert_eq!(read(other_instance, section).await, None);
        other_instance.delete_message(section, key).await.unwrap();
    }
    for section in Section::ALL {
        assert_eq!(read(records, section).await, Some(message(&format!("{section:?}"))));
        records.delete_message(section, key).await.unwrap();
        assert_eq!(read(records, section).await, None, "{records} kept {section:?}");
    }
}

async fn a_record_round_trips(records: &dyn Records, name: &RecordName) {
    let empty = Digest::empty(Function::Sha256);
    let blobs = ["a", "b"].map(|label| (label.into(), empty)).into();
    let record = Record { value: vec![0, 255], blobs, trees: vec![empty] };
    records.put(Namespace::Assets, name, record.clone()).await.unwrap();
    assert_eq!(records.get(Namespace::Assets, name).await.unwrap(), Some(record));
    records.delete(Namespace::Assets, name).await.unwrap();
    assert_eq!(records.get(Namespace::Assets, name).await.unwrap(), None);
}
