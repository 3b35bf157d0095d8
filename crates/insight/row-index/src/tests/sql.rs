//! Tests of the SQL statements that users type into the query box: results, refusals and limits.

use std::assert_matches;
use std::time::Duration;

use serde_json::json;

use super::rig::*;
use crate::{Error, SqlResult};

const ENDLESS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)";

async fn query(rig: &Rig, text: &str) -> Result<SqlResult, Error> {
    rig.synced().await.sql_within(text, Duration::from_secs(600)).await
}

#[tokio::test(start_paused = true)]
async fn answers_from_builds_files_and_segments() {
    let rig = Rig::new();
    rig.write(actions("a", 0..3)).await;
    rig.compact().await;
    rig.write(actions("a", 3..5)).await;
    for text in [
        "select count(*) from ACTIONS; -- all",
        "SELECT a_executed FROM builds",
        "SELECT count(*) FROM builds JOIN actions USING (invocation)",
    ] {
        assert_eq!(query(&rig, text).await.unwrap().rows, [[json!(5)]], "{text}");
    }
    let endless = query(&rig, &format!("{ENDLESS} SELECT i FROM n")).await.unwrap();
    assert_eq!((endless.rows.len(), endless.truncated), (1000, true));
}

#[tokio::test(start_paused = true)]
async fn refuses_writes_and_large_questions() {
    let rig = Rig::new();
    let other = rig.folder.path().join("other");
    for (text, reason) in [
        ("", "empty"),
        ("DELETE FROM builds RETURNING 1", "one SELECT"),
        ("SELECT 1; SELECT 2", "one SELECT"),
        ("PRAGMA hard_heap_limit = 1", "one SELECT"),
        (&format!("ATTACH '{}' AS other", other.display()), "one SELECT"),
        (&format!("VACUUM INTO '{}'", other.display()), "one SELECT"),
        ("SELECT misspelt FROM builds", "no such column: misspelt"),
        ("SELECT randomblob(1e9)", "larger than"),
    ] {
        let result = query(&rig, text).await;
        assert_matches!(
            &result,
            Err(Error::Query(why)) if why.contains(reason),
            "{text}: {result:?}"
        );
    }
    assert!(!other.exists());
    let slow =
        rig.index.sql_within(&format!("{ENDLESS} SELECT max(i) FROM n"), Duration::ZERO).await;
    assert!(slow.unwrap_err().to_string().contains("took longer"));
    let large = format!(
        "{ENDLESS} SELECT * FROM (SELECT i, zeroblob(1e5) || i FROM n LIMIT 4000) ORDER BY -i"
    );
    assert!(query(&rig, &large).await.unwrap_err().to_string().contains("MiB of memory"));
    assert!(query(&rig, "SELECT 1").await.is_ok());
}
