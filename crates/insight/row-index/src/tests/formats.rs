//! Tests of the row archive's object names, of damaged objects and those of other releases, and of
//! the manual's list of columns.

use std::{assert_matches, collections::BTreeSet, fmt::Write as _};

use bbb_row_archive::{
    Day, Error, ForgetSubject, Segment, SegmentSet, Tombstone, decode_rows, encode_rows,
    schema_version,
};
use bbb_rows::{ActionRow, RowTable, Timestamp};
use proptest::prelude::*;

use super::rig::*;
use crate::Compactor;

const FILE: &str = "tables/actions/dt=2024-10-04/day.parquet";

fn segment(writer: u64, number: u32) -> Segment {
    let written = Timestamp(START_US);
    let tables = 1 << RowTable::Actions as u32;
    Segment { written, writer, number, day: Day::of(written), tables, schema: schema_version() }
}

proptest! {
    #[test]
    fn names_round_trip(writer: u64, number: u32, time: i64, name: String) {
        let written = Timestamp(time);
        let day = Day::of(written);
        let segment = Segment { written, day, ..segment(writer, number) };
        prop_assert_eq!(Segment::parse(&segment.to_string()), Some(segment));
        let tombstone = Tombstone { subject: ForgetSubject::user(&name), written, days: day..=day };
        prop_assert_eq!(Tombstone::parse(&tombstone.to_string()), Some(tombstone));
        prop_assert!(Segment::parse(&name).is_none() && Tombstone::parse(&name).is_none());
    }

    #[test]
    fn segment_set_behaves_like_a_set(names in prop::collection::vec((0..2_u64, 0..20_u32), 0..60)) {
        let mut set = SegmentSet::default();
        let mut model = BTreeSet::new();
        for (writer, number) in names {
            let segment = segment(writer, number);
            prop_assert_eq!(set.contains(segment), !model.insert(segment));
            set.insert(segment);
            prop_assert!(model.iter().all(|it| set.contains(*it)));
        }
    }

    #[test]
    fn segment_sets_combine_like_sets(models in prop::array::uniform2(prop::collection::btree_set((0..2_u64, 0..9_u32), 0..12))) {
        let set_of = |model: &BTreeSet<(u64, u32)>| {
            let mut set = SegmentSet::default();
            model.iter().for_each(|&(writer, number)| set.insert(segment(writer, number)));
            set
        };
        let [one, other] = &models;
        let mut set = set_of(one);
        prop_assert_eq!(set.overlaps(&set_of(other)), !one.is_disjoint(other));
        prop_assert_eq!(set.includes(&set_of(other)), one.is_superset(other));
        set.add_all(&set_of(other));
        prop_assert_eq!(set, set_of(&(one | other)));
    }

    #[test]
    fn damaged_segment_never_yields_other_rows(target: String, at: prop::sample::Index, flip: u8) {
        let rows = [ActionRow { target, ..action("a", 1) }.into()];
        let mut content = encode_rows(&rows).unwrap().to_vec();
        prop_assert!(decode_rows(&content[..at.index(content.len())], RowTable::Actions, None).is_err());
        *at.get_mut(&mut content) ^= flip;
        prop_assert!(decode_rows(&content, RowTable::Actions, None).map_or(flip != 0, |read| read == rows));
    }
}

#[tokio::test(start_paused = true)]
async fn reads_a_segment_of_a_newer_release_and_leaves_it_alone() {
    let rig = Rig::new();
    rig.write(actions("a", 0..3)).await;
    let row = serde_json::to_string(&action("a", 3)).unwrap();
    // The newer release has added a table, a column and a `queue_cause`, all named `later`.
    let lines = format!(
        "{{\"later\":{{}}}}\n{{\"actions\":{{\"later\":1,\"queue_cause\":\"later\",{}}}\n",
        &row[1..]
    );
    let newer = Segment { schema: schema_version() + 3, ..segment(1, 0) };
    rig.put(&format!("journal/{newer}"), zstd::encode_all(lines.as_bytes(), 1).unwrap()).await;
    rig.pass(MUCH_LATER).await;
    rig.pass(MUCH_LATER).await;
    assert_eq!(rig.segments().await, [newer]);
    rig.assert_actions(0..4).await;
}

/// Makes a file with another schema version and summary, in which one column is unknown and one is
/// absent.
async fn with_foreign_file(schema: u32) -> Rig {
    let rig = Rig::new();
    rig.write(actions("a", 0..3)).await;
    rig.compact().await;
    let mut file = rig.get(FILE).await.to_vec();
    let version = <crate::IndexSummary as bbb_row_archive::RowSummary>::VERSION;
    let ours = format!("\"schema\":{},\"summary_version\":{version}", schema_version());
    let theirs = format!("\"schema\":{schema},\"summary_version\":{}", version - 1);
    for (old, new) in [(&*ours, &*theirs), ("stderr_bytes", "later_column")] {
        let locations: Vec<_> =
            (0..file.len()).filter(|&at| file[at..].starts_with(old.as_bytes())).collect();
        assert!(!locations.is_empty());
        locations
            .into_iter()
            .for_each(|at| file[at..][..old.len()].copy_from_slice(new.as_bytes()));
    }
    rig.put(FILE, file).await;
    rig.write(actions("a", 3..6)).await;
    rig.assert_actions(0..6).await;
    rig
}

#[tokio::test(start_paused = true)]
async fn upgrades_a_file_of_an_older_release() {
    let rig = with_foreign_file(schema_version() - 1).await;
    rig.compact().await;
    rig.assert_actions(0..6).await;
}

#[tokio::test(start_paused = true)]
async fn does_not_rewrite_a_file_of_a_newer_release() {
    let rig = with_foreign_file(schema_version() + 1).await;
    let pass = Compactor::new(rig.archive.clone()).pass(HOURLY, MUCH_LATER).await;
    assert_matches!(pass, Err(Error::Newer(_)));
    rig.assert_actions(0..6).await;
}

#[tokio::test(start_paused = true)]
async fn reports_a_damaged_day_and_serves_the_others() {
    let rig = Rig::new();
    rig.write(actions("a", 0..3)).await;
    rig.put("tables/actions/dt=2024-10-05/day.parquet", b"not Parquet".into()).await;
    rig.put(&format!("journal/{}", segment(1, 0)), b"not zstd".into()).await;
    while rig.index.sync().await.is_err() && rig.index.status().days_to_load > 0 {}
    assert!(rig.index.status().error.unwrap().contains("2024-10-05"));
    assert_eq!(rig.index.actions_of("a").await.unwrap(), actions("a", 0..3));
}

#[test]
fn manual_lists_every_column() {
    const HEADING: &str = "\n## Columns\n";
    const REASONS: &str = include_str!("../../../../../docs/concepts/cache-misses.md");
    let is_reason = |(word, _): &(&str, &str)| REASONS.contains(&format!("\n| `{word}` |"));
    let mut columns = String::new();
    for table in RowTable::ALL {
        writeln!(columns, "\n### {}\n\n{}\n", table.name(), table.doc()).unwrap();
        columns += "| column | type | meaning |\n|---|---|---|\n";
        for column in table.columns() {
            // All tables have these two, so the page's introduction describes them.
            if matches!(column.name, "instance" | "node") {
                continue;
            }
            let kind = format!("{:?}", column.kind).to_lowercase();
            write!(columns, "| `{}` | {kind} | {}", column.name, column.doc).unwrap();
            if !column.words.is_empty() && column.words.iter().all(is_reason) {
                columns += " It is one of [these reasons](../concepts/cache-misses.md#reasons).";
            } else {
                for (word, doc) in column.words {
                    write!(columns, "<br>`{word}`: {doc}").unwrap();
                }
            }
            columns += " |\n";
        }
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/tables.md");
    let manual = std::fs::read_to_string(path).unwrap();
    let (text, documented) = manual.split_once(HEADING).unwrap();
    if std::env::var_os("BBB_UPDATE_DOCS").is_some() {
        return std::fs::write(path, [text, HEADING, &columns].concat()).unwrap();
    }
    assert!(
        documented == columns,
        "docs/reference/tables.md is outdated; run this test with BBB_UPDATE_DOCS=1"
    );
}
