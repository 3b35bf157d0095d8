//! Tests that every column survives JSON and access by index, and that a full recorder counts the
//! rows that it drops.

use std::time::Duration;

use crate::{ActionRow, AnyRow, ColumnType, Recorder, RowTable, Timestamp, Value};

#[test]
fn every_column_survives_access_by_index_and_json() {
    for table in RowTable::ALL {
        for (index, column) in table.columns().iter().enumerate() {
            let value = match column.kind {
                ColumnType::Bool => Value::Bool(true),
                ColumnType::Int | ColumnType::Timestamp => Value::Int(7),
                ColumnType::Text => Value::Text(column.words.first().map_or("text", |word| word.0)),
            };
            let mut row = table.empty_row();
            row.set(index, value);
            let json = serde_json::to_value(&row).unwrap();
            let keys: Vec<_> = json[table.name()].as_object().unwrap().keys().collect();
            assert_eq!(keys, [column.name]);
            assert_eq!(serde_json::from_value::<AnyRow>(json).unwrap().get(index), value);
        }
    }
}

#[test]
fn reads_columns_and_words_of_a_later_release() {
    let row: AnyRow =
        serde_json::from_str(r#"{"actions":{"ts":5,"outcome":"later","later":1}}"#).unwrap();
    assert_eq!(row, ActionRow { ts: Timestamp(5), ..ActionRow::default() }.into());
}

#[tokio::test]
async fn a_full_buffer_counts_drops_and_is_handed_over_without_lingering() {
    // Room for 8 rows. The only text of each is the node's name, of one byte, in column 2.
    let (recorder, receiver) = Recorder::new("n", 8 * (size_of::<AnyRow>() + 1));
    let fill = async { (0..10).for_each(|_| recorder.record(ActionRow::default())) };
    let (rows, ()) = tokio::join!(receiver.next_batch(Duration::MAX), fill);
    assert_eq!((rows.len(), recorder.dropped(RowTable::Actions)), (8, 2));
    assert_eq!(rows[0].get(2), Value::Text("n"));
    recorder.record(ActionRow::default());
    assert_eq!(receiver.next_batch(Duration::ZERO).await.len(), 1);
}
