//! Reads a build's actions and its Bazel profile, and computes its [`Timeline`] from them, for the
//! timing page and the overview. The result is cached until the build's data changes.

use std::collections::HashMap;
use std::sync::Arc;

use bbb_build_events::{Profile, Redaction};
use bbb_rows::Timestamp;
use bbb_timeline::Timeline;
use bbb_tracker::LiveAction;

use super::attachment::{self, UnreadableFile};
use super::invocation::Invocation;
use super::progress;
use crate::access::Visitor;
use crate::error::{Error, Result};
use crate::memo::{DataVersion, blocking};
use crate::site::Site;

/// The largest profile that is read, as stored.
const MAX_PROFILE_BYTES: u64 = 64 << 20;

/// The timeline of the recorded actions and of those that are `unfinished`.
pub(super) async fn load(
    site: &Site,
    visitor: &Visitor,
    build: &Invocation,
    unfinished: &[LiveAction],
) -> Result<Arc<Timeline>> {
    let actions = build.actions(site).await?;
    let file = build.events.profile();
    // The cache version is the number of rows plus the milestones reached. Each term only grows, so
    // the sum changes whenever one of them does.
    let milestones = [
        file.is_some(),
        !build.is_running(),
        build.events.metrics.is_some(),
        build.events.complete,
    ];
    let mut version = build.version(actions.rows + milestones.map(u64::from).iter().sum::<u64>());
    let mut unrecorded = progress::as_actions(unfinished);
    if unrecorded.is_empty() {
        unrecorded = progress::abandoned(site, build).await;
        // The rotation keeps the bits of this count apart from those of the rows.
        version.number ^= (unrecorded.len() as u64).rotate_left(48);
    } else {
        // The bars of unfinished actions grow with time, so the time is the version. In
        // microseconds, it is too large to collide with a version from above.
        version = DataVersion { number: Timestamp::now().0.unsigned_abs(), growing: true };
    }
    let compute = async {
        let mut note = None;
        let mut bytes = None;
        if let Some(file) = file {
            match attachment::read(visitor, file, MAX_PROFILE_BYTES).await {
                Ok(read) => bytes = Some(read),
                Err(UnreadableFile::Fault(fault)) => return Err(fault.into()),
                Err(error) => note = Some(error.sentence(file)),
            }
        } else if build.events.complete {
            note = Some("Bazel sent no profile. Add --profile=/tmp/bazel.profile.gz to see its phases and threads.".into());
        }
        let summary = build.summary.clone();
        let redaction = Arc::clone(&site.redaction);
        let analysis_ms = build.events.metrics.as_ref().map_or(0, |metrics| metrics.analysis_ms);
        blocking(move || {
            let actions = if unrecorded.is_empty() {
                actions
            } else {
                Arc::new(actions.with_unfinished(&unrecorded))
            };
            let mut profile = bytes.map(|bytes| Profile::read(&*bytes)).unwrap_or_default();
            redact(&mut profile, &redaction);
            let mut timeline = Timeline::new(&summary, &actions, &profile, analysis_ms)
                .map_err(Error::unavailable)?;
            timeline.notes.extend(note);
            Ok(timeline)
        })
        .await?
    };
    site.build_memos.timelines.get(build.id(), version, compute).await
}

/// Masks secrets in span names, which quote the commands and URLs of repository rules. Most names
/// occur many times, so each is redacted only once.
fn redact(profile: &mut Profile, redaction: &Arc<Redaction>) {
    let mut redacted_names = HashMap::new();
    for span in profile.spans.iter_mut().chain(&mut profile.critical_path) {
        let redacted =
            redacted_names.entry(span.name.clone()).or_insert_with(|| redaction.text(&span.name));
        if let Some(redacted) = redacted {
            span.name.clone_from(redacted);
        }
    }
}

#[cfg(test)]
mod tests {
    use bbb_build_events::Span;

    use super::*;

    #[test]
    fn a_password_in_a_profile_is_not_shown() {
        let span = Span {
            name: "local: git clone https://ci:hunter2@git.example/a".into(),
            ..Span::default()
        };
        let mut profile = Profile { spans: vec![span; 2], ..Profile::default() };
        redact(&mut profile, &Arc::default());
        assert!(
            profile.spans.iter().all(|span| span.name == "local: git clone https://git.example/a")
        );
    }
}
