//! Erases a build or a user's name from the row archive, for `buildbuildbuild forget`. The index
//! finds the affected days, and the compactor stores a [`Tombstone`] and rewrites them.

use bbb_row_archive::{Day, ForgetSubject, Tombstone, Tombstones};
use bbb_rows::{InvocationAttemptId, Timestamp};

use crate::{
    batches,
    error::{Error, Result},
    index::RowIndex,
    sqlite::to_json,
    summary::Compactor,
};

/// How far the clock of a client may be ahead, for its stored builds to count as started.
const MAX_CLOCK_LEAD_US: i64 = 86_400_000_000;

impl RowIndex {
    /// The id of the build that `subject` names, or the ids of all builds of the user that it
    /// names. Fails if some may be in days that the index lacks.
    pub async fn builds_of(&self, subject: ForgetSubject) -> Result<Vec<String>> {
        let synced = self.sync().await;
        // Both statements select the id of a build, then the text to compare with the subject.
        let (sql, subject_of): (_, fn(&str) -> ForgetSubject) = match subject {
            ForgetSubject::Build(_) => {
                ("SELECT DISTINCT invocation, invocation FROM part_builds", ForgetSubject::build)
            }
            ForgetSubject::User(_) => {
                ("SELECT invocation, user_name FROM builds", ForgetSubject::user)
            }
        };
        let ids = self.read(move |db| {
            let mut select = db.prepare(sql)?;
            let ids = select.query_map([], |row| {
                let id = || {
                    Ok(InvocationAttemptId::parse(row.get_ref(0)?.as_str()?).invocation.to_owned())
                };
                (subject_of(&row.get::<_, String>(1)?) == subject).then(id).transpose()
            })?;
            ids.filter_map(Result::transpose).collect()
        });
        let ids: Vec<_> = ids.await?;
        // A build that was found needs no complete index. An empty result, or the builds of a user,
        // do.
        if ids.is_empty() || matches!(subject, ForgetSubject::User(_)) {
            synced?;
            // Older days were left out for lack of space.
            if self.progress.borrow().first_day > Day::default() {
                return Err(Error::Unavailable(self.status().error.unwrap_or_default()));
            }
        }
        Ok(ids)
    }

    /// Removes `subject` from the row archive and this index; other indexes follow. `builds` is the
    /// result of [`RowIndex::builds_of`]. Returns `false` if the subject is neither known nor
    /// forgotten already.
    pub async fn forget(&self, subject: ForgetSubject, builds: Vec<String>) -> Result<bool> {
        let now = Timestamp::now().0;
        let ids = to_json(&builds)?;
        let sql = "SELECT coalesce(max(started), 0) FROM builds WHERE invocation IN (SELECT value FROM json_each(?))";
        let last_start: i64 =
            self.read(move |db| db.query_row(sql, [ids], |row| row.get(0))).await?;
        // A user's tombstone covers the builds that started up to `written`, by their clients'
        // clocks.
        let written = Timestamp(last_start.clamp(now, now + MAX_CLOCK_LEAD_US));
        let spans =
            self.read(move |db| builds.iter().map(|id| batches::days_of_build(db, id)).collect());
        let spans: Vec<_> = spans.await?;
        let days = || spans.iter().flatten().flatten().copied();
        let new = days().min().zip(days().max());
        let new = new.map(|(first, last)| Tombstone {
            subject,
            written,
            days: match subject {
                ForgetSubject::Build(_) => first..=last,
                // The name can also be in the branches of other users' builds.
                ForgetSubject::User(_) => Day::default()..=last.max(Day::of(written)),
            },
        });
        // The index hides what an earlier request has forgotten, but that request may have failed
        // halfway. So the earlier tombstones are applied again.
        let tombstones: Vec<_> =
            Tombstones::list(&self.archive).await?.of(subject).cloned().chain(new).collect();
        for tombstone in &tombstones {
            Compactor::new(self.archive.clone()).forget(tombstone).await?;
        }
        self.relist().await?;
        Ok(!tombstones.is_empty())
    }
}
