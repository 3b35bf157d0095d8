//! Decides which message the webhook is due, from the findings over time and from what has been
//! posted. It does no I/O.
//!
//! A finding's *key* is the id of its kind. For the kinds about machines, a space and the machine's
//! name follow, so that a second missing machine is news.

use std::{collections::BTreeMap, time::Duration};

use bbb_flags::test_timers::ALERTS;
use bbb_html::format::clip;
use bbb_membership::WebhookPost;
use tokio::time::Instant;

use crate::{
    Finding,
    kinds::{self, Severity},
    machines,
};

/// How long a critical finding lasts before it is posted.
const CRITICAL_AFTER: Duration = Duration::from_mins(1);
/// How long a warning lasts before it is posted, and how long a finding is gone before its end is.
/// A reboot takes less.
const SETTLED_AFTER: Duration = Duration::from_mins(5);
/// A finding that comes back within this time of its end is flapping.
const RECURS_WITHIN: Duration = Duration::from_hours(24);
/// How long such a finding is gone before its end is posted.
const RECURRING_ENDS_AFTER: Duration = Duration::from_hours(1);
/// Beyond this many, the oldest posts of ended findings are forgotten.
const MAX_POSTS: usize = 160;
/// The long lines of a message, which must fit [`super::MAX_CHARS`].
const MAX_LINES: usize = 3;
const MAX_LINE_CHARS: usize = 600;
/// The precision of a stored sighting's end, which bounds how often it is written.
const STORED_STEP: Duration = Duration::from_secs(10);

/// The last message about each finding, by its key.
pub(super) type Posts = BTreeMap<String, WebhookPost>;

/// When each finding that is not posted yet was first and last observed, in Unix milliseconds.
pub(super) type Waiting = BTreeMap<String, (u64, u64)>;

/// One node's knowledge of the findings and of the messages about them.
pub(super) struct Outbox {
    posts: Posts,
    sightings: BTreeMap<String, Sighting>,
    /// The findings of the last observation.
    findings: Vec<Finding>,
    started: Instant,
}

/// When a finding was observed. Short gaps do not count.
struct Sighting {
    first: Instant,
    last: Instant,
}

/// A message about the findings of one kind.
pub(super) struct Message {
    pub(super) text: String,
    /// The keys, each with its title if the finding begins.
    changes: Vec<(String, Option<String>)>,
}

impl Outbox {
    /// `now_ms` is the Unix time of `now`.
    pub(super) fn new(posts: Posts, waiting: Waiting, now: Instant, now_ms: u64) -> Self {
        let instant = |ms| now.checked_sub(Duration::from_millis(now_ms.saturating_sub(ms)));
        let sightings = waiting.into_iter().filter_map(|(key, (first, last))| {
            Some((key, Sighting { first: instant(first)?, last: instant(last)? }))
        });
        let sightings = sightings.collect();
        Self { posts, sightings, findings: Vec::new(), started: now }
    }

    /// What [`Self::new`] needs to go on waiting after a restart. `started_ms` is what it has got.
    pub(super) fn waiting(&self, started_ms: u64) -> Waiting {
        let step_ms = ALERTS.shorten(STORED_STEP).as_millis().max(1) as u64;
        let unix_ms = |at: Instant| {
            let (after, before) = (at - self.started, self.started - at);
            (started_ms + after.as_millis() as u64).saturating_sub(before.as_millis() as u64)
        };
        let unposted = self.sightings.iter().filter(|(key, _)| !is_open(&self.posts, key));
        let stored =
            |it: &Sighting| (unix_ms(it.first), unix_ms(it.last).next_multiple_of(step_ms));
        unposted.map(|(key, sighting)| (key.clone(), stored(sighting))).collect()
    }

    pub(super) const fn posts(&self) -> &Posts {
        &self.posts
    }

    /// Takes the later of each two posts.
    pub(super) fn merge(&mut self, others: &Posts) {
        for (key, post) in others {
            if self.posts.get(key).is_none_or(|own| own < post) {
                self.posts.insert(key.clone(), post.clone());
            }
        }
        self.trim();
    }

    pub(super) fn observe(&mut self, now: Instant, findings: &[Finding]) {
        let settled_after = ALERTS.shorten(SETTLED_AFTER);
        self.sightings.retain(|key, it| is_open(&self.posts, key) || now - it.last < settled_after);
        for (key, _) in findings.iter().flat_map(by_key) {
            self.sightings.entry(key).or_insert(Sighting { first: now, last: now }).last = now;
        }
        self.findings = findings.to_vec();
    }

    /// The most important message that is due.
    pub(super) fn due(&self, now: Instant) -> Option<Message> {
        let beginning = self.findings.iter().find_map(|finding| self.beginning(now, finding));
        beginning.or_else(|| kinds::ALL.iter().find_map(|kind| self.end(now, kind.id)))
    }

    /// Notes that the webhook has accepted `message`.
    pub(super) fn record(&mut self, message: Message, now_ms: u64) {
        let recurs_within_ms = ALERTS.shorten(RECURS_WITHIN).as_millis() as u64;
        for (key, open_title) in message.changes {
            let before_ms = self.posts.get(&key).map(|post| post.at_ms);
            // The clock of the last poster may have been ahead.
            let at_ms = now_ms.max(before_ms.map_or(0, |before_ms| before_ms.saturating_add(1)));
            let is_recurring = open_title.is_some()
                && before_ms.is_some_and(|before_ms| at_ms - before_ms < recurs_within_ms);
            self.posts.insert(key, WebhookPost { at_ms, open_title, is_recurring });
        }
        self.trim();
    }

    /// Makes way for other messages, because the webhook will refuse `message` again. The end of a
    /// finding is dropped, and a beginning waits anew.
    pub(super) fn set_aside(&mut self, mut message: Message, now: Instant, now_ms: u64) {
        for (key, _) in message.changes.extract_if(.., |(_, title)| title.is_some()) {
            self.sightings.entry(key).and_modify(|sighting| sighting.first = now);
        }
        self.record(message, now_ms);
    }

    fn beginning(&self, now: Instant, finding: &Finding) -> Option<Message> {
        let wait = match finding.kind.severity {
            Severity::Critical => CRITICAL_AFTER,
            Severity::Warning => SETTLED_AFTER,
        };
        let new = by_key(finding).into_iter().filter(|(key, _)| !is_open(&self.posts, key));
        let new = batch(new.filter_map(|(key, part)| {
            let lasted = now - self.sightings.get(&key)?.first;
            Some(((key, part), lasted, wait))
        }))?;
        let nodes = new.iter().flat_map(|(_, part)| part.nodes.clone()).collect();
        let named = Finding { nodes, ..finding.clone() };
        let severity = finding.kind.severity.name().to_uppercase();
        let mut lines = vec![format!("{severity} ({}): {}", finding.kind.id, named.title())];
        lines.extend(finding.sentence());
        lines.push(format!("Fix: {}", finding.remedy));
        let changes = new.into_iter().map(|(key, part)| (key, Some(one_line(&part.title()))));
        Some(Message { text: text_of(&lines), changes: changes.collect() })
    }

    fn end(&self, now: Instant, id: &str) -> Option<Message> {
        let posts = self.posts.iter().filter(|(key, _)| key.split(' ').next() == Some(id));
        let ended = batch(posts.filter_map(|(key, post)| {
            let gone = now - self.sightings.get(key).map_or(self.started, |sighting| sighting.last);
            let wait = if post.is_recurring { RECURRING_ENDS_AFTER } else { SETTLED_AFTER };
            Some(((key, post.open_title.as_ref()?), gone, wait))
        }))?;
        let lines = ended.iter().map(|(_, title)| format!("NO LONGER REPORTED ({id}): {title}"));
        let mut lines = Vec::from_iter(lines.take(MAX_LINES));
        lines.extend(
            (ended.len() > MAX_LINES).then(|| format!("And {} more.", ended.len() - MAX_LINES)),
        );
        Some(Message {
            text: text_of(&lines),
            changes: ended.iter().map(|(key, _)| ((*key).clone(), None)).collect(),
        })
    }

    fn trim(&mut self) {
        while self.posts.len() > MAX_POSTS {
            let oldest =
                self.posts.iter().min_by_key(|(_, it)| (it.open_title.is_some(), it.at_ms));
            let Some(key) = oldest.map(|(key, _)| key.clone()) else { return };
            self.posts.remove(&key);
        }
    }
}

fn is_open(posts: &Posts, key: &str) -> bool {
    posts.get(key).is_some_and(|post| post.open_title.is_some())
}

/// Splits a finding into the parts that begin and end on their own.
fn by_key(finding: &Finding) -> Vec<(String, Finding)> {
    let id = finding.kind.id;
    if !machines::KINDS.contains(&finding.kind) {
        return vec![(id.to_owned(), finding.clone())];
    }
    let part = |name: &String| Finding { nodes: vec![name.clone()], ..finding.clone() };
    finding.nodes.iter().map(|name| (format!("{id} {name}"), part(name))).collect()
}

/// Takes items, each with how long it has waited and must wait. Once one is due, returns all that
/// have waited half of their time, so that machines that fail together make one message.
fn batch<T>(items: impl Iterator<Item = (T, Duration, Duration)>) -> Option<Vec<T>> {
    let items = items.map(|(item, waited, wait)| (item, waited, ALERTS.shorten(wait)));
    let items = Vec::from_iter(items.filter(|(_, waited, wait)| *waited >= *wait / 2));
    let is_due = items.iter().any(|(_, waited, wait)| waited >= wait);
    is_due.then(|| items.into_iter().map(|(item, ..)| item).collect())
}

fn text_of(lines: &[String]) -> String {
    Vec::from_iter(lines.iter().map(|line| one_line(line))).join("\n")
}

/// Names and causes can come from clients, and must not add lines of their own.
fn one_line(text: &str) -> String {
    clip(text, MAX_LINE_CHARS).replace(char::is_control, " ")
}

#[cfg(test)]
mod tests;
