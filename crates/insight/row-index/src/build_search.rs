//! Finds one build by id, or a page of the builds that match a filter, for the web UI and
//! `bbb-misses`.

use std::{
    collections::{HashMap, HashSet},
    ops::Range,
};

use bbb_row_archive::{LookupKey, invocation_of};
use bbb_rows::{BuildStatus, CALL_TOOL, RowTable, Timestamp, spelling};
use rusqlite::{Connection, params_from_iter, types::Value};
use serde::Serialize;

use crate::{
    batches,
    build::{self, Build},
    error::{Error, Result},
    index::{RowIndex, Snapshot},
    sqlite::to_json,
};

const MAX_PAGE_BUILDS: usize = 1000;

/// How many builds and batches one page of a search by target examines. The cursor continues from
/// there.
const MAX_CANDIDATES: usize = 5000;
const MAX_BATCHES_READ: usize = 64;

/// Which builds to list. Values are trimmed, empty ones are ignored, and only `target` is
/// case-sensitive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BuildFilter {
    /// The whole user name. A build that names no user counts for its identity.
    pub user: Option<String>,
    /// The verified identity, such as `token:ci/main`, or what follows a `:` or `/` in it.
    pub identity: Option<String>,
    /// The branch, with or without a prefix such as `refs/heads/`.
    pub branch: Option<String>,
    /// The start of the commit hash.
    pub commit: Option<String>,
    /// The repository, as any of its HTTPS, SSH or Git addresses.
    pub repo: Option<String>,
    /// The label of a top-level target, or of the target of any action.
    pub target: Option<String>,
    /// The first words of the command and its arguments, such as `test` or `test //...`. All calls
    /// match `run`.
    pub command: Option<String>,
    /// All target patterns, separated by spaces.
    pub pattern: Option<String>,
    /// Whether the role is `CI`.
    pub in_ci: Option<bool>,
    /// The CI job or the client's build id.
    pub group: Option<String>,
    /// The name of the client.
    pub tool: Option<String>,
    /// Whether to leave out the calls of `run`.
    pub without_calls: bool,
    /// The start of the invocation id, or of the random part of an id of Pants. Of several attempts
    /// with one id, the latest matches.
    pub id_prefix: Option<String>,
    /// A part of the user, identity, host, repository, branch, commit, command, pattern or tool.
    pub text: Option<String>,
    /// Whether the build is running, or how it ended.
    pub status: Option<BuildStatus>,
    /// Builds that started at or after this time.
    pub since: Option<Timestamp>,
    /// Builds that started before this time.
    pub until: Option<Timestamp>,
    /// Builds that ran to their end in this time, which are those that the trends count.
    pub finished: Option<Range<Timestamp>>,
}

/// Builds, the latest start first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct BuildPage {
    /// The builds. A search by target can return fewer than asked for before its end.
    pub builds: Vec<Build>,
    /// The cursor of the next page; `None` at the end.
    pub next: Option<String>,
}

impl RowIndex {
    /// The build with this [`InvocationAttemptId`](bbb_rows::InvocationAttemptId).
    pub async fn build(&self, id: &str) -> Result<Option<Build>> {
        let id = id.trim().to_owned();
        self.read(move |db| match build::get(db, &id)? {
            None => build::get(db, &id.to_ascii_lowercase()),
            found => Ok(found),
        })
        .await
    }

    /// One page of the builds that match `filter`.
    pub async fn builds(
        &self,
        filter: &BuildFilter,
        cursor: Option<&str>,
        limit: usize,
    ) -> Result<BuildPage> {
        let conditions = WhereClause::of(filter, cursor)?;
        let limit = limit.clamp(1, MAX_PAGE_BUILDS);
        if let Some(label) = non_blank(filter.target.as_deref()) {
            let search = |snapshot| {
                with_target(snapshot, conditions.clone(), LookupKey::Target(label.into()), limit)
            };
            return self.with_snapshot(search).await;
        }
        self.read(move |db| {
            let mut found = conditions.select(db, limit + 1)?;
            let next = found.get(limit).map(ListPosition::cursor);
            found.truncate(limit);
            page(db, &found, next)
        })
        .await
    }
}

/// Bloom filters only tell which batches may have the target, so the batches of each candidate are
/// read to confirm it.
async fn with_target(
    snapshot: Snapshot,
    mut conditions: WhereClause,
    target: LookupKey,
    limit: usize,
) -> Result<BuildPage> {
    let key = target.clone();
    let select = move |db: &mut Connection| -> rusqlite::Result<_> {
        let mut batches = HashMap::new();
        for table in [RowTable::Targets, RowTable::Actions] {
            batches.extend(
                batches::find(db, table, Some(&key), None)?
                    .into_iter()
                    .map(|batch| (batch.id, batch)),
            );
        }
        // An earlier attempt of a reused invocation id is listed as `ID~START_MS`: 14 characters
        // more than its rows have. The `+` keeps SQLite from searching by `part`, the id of a row
        // batch.
        conditions.add(
            "EXISTS (SELECT 1 FROM part_builds p WHERE p.invocation IN
                (builds.invocation, substr(builds.invocation, 1, length(builds.invocation) - 14))
                AND +part IN (SELECT value FROM json_each(?)))",
            to_json(&batches.keys().collect::<Vec<_>>())?,
        );
        let with_batches = |build: ListPosition| Ok((batches::of_build(db, &build.id)?, build));
        let candidates = conditions.select(db, MAX_CANDIDATES + 1)?.into_iter().map(with_batches);
        Ok((batches, candidates.collect::<rusqlite::Result<Vec<_>>>()?))
    };
    let (mut unread, candidates) = snapshot.session.run(select).await?;
    let batch_count = unread.len();
    let mut confirmed = HashSet::new();
    let mut found = Vec::new();
    let mut next = None;
    for (examined, (batch_ids, build)) in candidates.into_iter().enumerate() {
        if found.len() == limit
            || examined == MAX_CANDIDATES
            || batch_count - unread.len() >= MAX_BATCHES_READ
        {
            next = Some(build.cursor());
            break;
        }
        for id in batch_ids {
            if !confirmed.contains(&build.id)
                && let Some(batch) = unread.remove(&id)
            {
                let rows = snapshot.rows(batch, Some(target.clone())).await?;
                confirmed.extend(rows.iter().filter_map(invocation_of).map(str::to_owned));
            }
        }
        if confirmed.contains(&build.id) {
            found.push(build);
        }
    }
    snapshot.session.run(move |db| page(db, &found, next)).await
}

fn page(
    db: &Connection,
    found: &[ListPosition],
    next: Option<String>,
) -> rusqlite::Result<BuildPage> {
    let builds = found.iter().filter_map(|position| build::get(db, &position.id).transpose());
    Ok(BuildPage { builds: builds.collect::<Result<_, _>>()?, next })
}

/// The position of a build in the listing.
struct ListPosition {
    started: i64,
    id: String,
}

impl ListPosition {
    fn cursor(&self) -> String {
        format!("{}_{}", self.started, self.id)
    }

    fn parse(cursor: &str) -> Option<Self> {
        let (started, id) = cursor.split_once('_')?;
        Some(Self { started: started.parse().ok()?, id: id.to_owned() })
    }
}

/// A `WHERE` clause with its parameters.
#[derive(Clone, Default)]
struct WhereClause {
    sql: String,
    values: Vec<Value>,
}

impl WhereClause {
    fn of(filter: &BuildFilter, cursor: Option<&str>) -> Result<Self> {
        let mut conditions = Self::default();
        // `spelling::branch` gives an empty name for `HEAD`, which as a filter would be ignored.
        let branch = non_blank(filter.branch.as_deref()).map(|text| match spelling::branch(text) {
            "" => text.to_owned(),
            name => name.to_owned(),
        });
        let repo =
            non_blank(filter.repo.as_deref()).map(|text| spelling::repository(text).into_owned());
        for (value, sql) in [
            (
                &filter.user,
                "coalesce(nullif(user_name, ''), identity) = ? COLLATE NOCASE
                    OR instr(?, '/') AND identity = 'token:' || ? COLLATE NOCASE",
            ),
            (
                &filter.identity,
                "lower(substr(':' || identity, -length(?) - 1)) IN (':' || lower(?), '/' || lower(?))",
            ),
            (&branch, "branch = ? COLLATE NOCASE"),
            (&repo, "repo = ? COLLATE NOCASE"),
            (
                &filter.command,
                "command = ? COLLATE NOCASE OR tool = 'run' AND lower(?) IN ('run', 'run --')
                    OR instr(?, ' ') AND instr(lower(command || ' ' || pattern || ' '), lower(?) || ' ') = 1",
            ),
            (&filter.pattern, "pattern = ? COLLATE NOCASE"),
            (&filter.tool, "tool = ? COLLATE NOCASE"),
            (&filter.group, "build_group = ? COLLATE NOCASE OR build_id = ? COLLATE NOCASE"),
            (&filter.commit, "instr(lower(commit_sha), lower(?)) = 1"),
            (
                &filter.id_prefix,
                "(instr(lower(invocation), lower(?)) = 1
                    OR invocation GLOB 'pants_run_*' AND instr(invocation, '_' || lower(?)))
                    AND invocation NOT GLOB '*~[0-9]*'",
            ),
            (
                &filter.text,
                "instr(lower(concat_ws(' ', user_name, identity, host, repo, branch, commit_sha,
                    tool, command, pattern)), lower(?))",
            ),
        ] {
            if let Some(value) = non_blank(value.as_deref()) {
                conditions.add(sql, value.to_owned());
            }
        }
        if let Some(status) = filter.status {
            conditions.add("status = ?", status.to_string());
        }
        if filter.without_calls {
            conditions.add("tool IS NOT ?", CALL_TOOL.to_owned());
        }
        if let Some(in_ci) = filter.in_ci {
            conditions.add("(role = 'CI' COLLATE NOCASE) = ?", in_ci);
        }
        for (time, sql) in [(filter.since, "started >= ?"), (filter.until, "started < ?")] {
            if let Some(Timestamp(time)) = time {
                conditions.add(sql, time);
            }
        }
        if let Some(Range { start, end }) = filter.finished {
            conditions.add("status IN ('passed', 'failed', 'unknown') AND ts >= ?", start.0);
            conditions.add("ts < ?", end.0);
        }
        if let Some(cursor) = non_blank(cursor) {
            let ListPosition { started, id } = ListPosition::parse(cursor).ok_or_else(|| {
                Error::Query("the cursor does not come from a list of builds".into())
            })?;
            conditions.add(&format!("(started, invocation) <= ({started}, ?)"), id);
        }
        Ok(conditions)
    }

    /// Adds a condition in which each `?` stands for `value`.
    fn add(&mut self, sql: &str, value: impl Into<Value>) {
        self.values.push(value.into());
        self.sql += &format!(" AND ({})", sql.replace('?', &format!("?{}", self.values.len())));
    }

    fn select(&self, db: &Connection, limit: usize) -> rusqlite::Result<Vec<ListPosition>> {
        let mut select = db.prepare(&format!(
            "SELECT started, invocation FROM builds WHERE 1 {} ORDER BY started DESC, invocation DESC LIMIT {limit}",
            self.sql
        ))?;
        let position =
            |row: &rusqlite::Row<'_>| Ok(ListPosition { started: row.get(0)?, id: row.get(1)? });
        select.query_map(params_from_iter(&self.values), position)?.collect()
    }
}

fn non_blank(value: Option<&str>) -> Option<&str> {
    value.map(str::trim).filter(|value| !value.is_empty())
}
