//! Turns a build's events into its targets and test attempts, one chunk at a time, for the rows of
//! `targets` and `tests`. Unlike a `Build`, it keeps no entry and so leaves none out.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use super::{
    convert,
    targets::{Targets, timeout_ms},
};
use crate::{
    chunk,
    model::{Build, File, Target, Test, TestAttempt, TestStatus},
    proto::{self, Chunk, TargetId, event::Payload, event_id::Kind},
};

/// How many sets of output files are visited for one build. Targets share sets, so the total can be
/// quadratic in the number of events.
const MAX_VISITED_SETS: usize = 5_000_000;
/// The most memory for labels, rules and sets. Beyond it, rows lack those details.
const MAX_KEPT_BYTES: usize = 256 << 20;
const KEPT_ENTRY_BYTES: usize = 80;

/// What becomes one row.
pub(crate) enum Entry {
    Target(Target, OutputSize),
    /// The test has only its label, configuration and timeout.
    Attempt(Test, TestAttempt),
}

/// Some output files.
#[derive(Clone, Copy, Default)]
pub(crate) struct OutputSize {
    pub files: u64,
    pub bytes: u64,
}

/// The kind and the tags of a rule, which many targets share.
type Rule = Arc<(String, Vec<String>)>;

#[derive(Default)]
struct KnownTarget {
    rule: Option<Rule>,
    timeout_ms: u64,
    has_ended: bool,
}

/// The state between two chunks of one build.
#[derive(Default)]
pub(crate) struct Entries {
    start_ms: u64,
    last_event: u64,
    statuses: Targets,
    /// Takes the counts of `statuses`. Its lists stay empty.
    counted: Build,
    targets: BTreeMap<String, KnownTarget>,
    rules: HashSet<Rule>,
    /// By the id of a set: its own files, and the sets that it includes.
    sets: HashMap<String, (OutputSize, Vec<String>)>,
    visited_sets: usize,
    kept_bytes: usize,
}

impl Entries {
    /// `build` is the model of the same events.
    pub(crate) fn of(build: &Build) -> Self {
        let mut entries = Self { start_ms: build.start_ms, ..Self::default() };
        entries.statuses.select_tests(build);
        entries
    }

    /// The entries that end in this chunk.
    pub(crate) fn apply(&mut self, chunk: &Chunk) -> Vec<Entry> {
        let mut ended = Vec::new();
        for (sequence, bytes) in (chunk.first_sequence..u64::MAX).zip(&chunk.events) {
            if sequence <= self.last_event {
                continue;
            }
            self.last_event = sequence;
            let event = chunk::decode_event(bytes).and_then(|it| it.envelope?.bazel_event?.event);
            if let Some((id, payload)) = event.and_then(|it| it.id?.kind.zip(it.payload)) {
                self.apply_event(id, payload, &mut ended);
            }
        }
        ended
    }

    /// The targets that were announced and never ended.
    pub(crate) fn finish(self) -> impl Iterator<Item = Entry> {
        let pending = self.targets.into_iter().filter(|(_, known)| !known.has_ended);
        pending.map(|(label, known)| Entry::Target(known.named(label), OutputSize::default()))
    }

    fn apply_event(&mut self, id: Kind, payload: Payload, ended: &mut Vec<Entry>) {
        let decided = self.statuses.count(&mut self.counted, &id, &payload);
        match (payload, id) {
            (Payload::FileSet(set), Kind::FileSet(id)) => {
                let set = convert::file_set(set);
                if self.may_keep(set.file_sets.iter().chain([&id.id])) {
                    self.sets.insert(id.id, (OutputSize::of(&set.files), set.file_sets));
                }
            }
            (Payload::Configured(configured), Kind::TargetConfigured(id))
                if id.aspect.is_empty() =>
            {
                self.announce(id.label, configured);
            }
            (Payload::TestResult(result), Kind::TestResult(id)) => {
                let attempt = convert::test_attempt(&id, result);
                ended.push(Entry::Attempt(self.test(id.label, id.configuration), attempt));
            }
            (payload, Kind::TargetConfigured(id) | Kind::TargetCompleted(id))
                if id.aspect.is_empty() =>
            {
                if decided.is_unbuilt_test {
                    // Bazel reports no attempt for such a test.
                    let attempt = TestAttempt {
                        run: 1,
                        shard: 1,
                        attempt: 1,
                        status: TestStatus::FailedToBuild,
                        start_ms: self.start_ms,
                        ..TestAttempt::default()
                    };
                    ended.push(Entry::Attempt(
                        self.test(id.label.clone(), id.configuration.clone()),
                        attempt,
                    ));
                }
                if let Some(status) = decided.target {
                    let completed =
                        if let Payload::Completed(it) = payload { it } else { Default::default() };
                    let target = Target { status, ..self.end(id, timeout_ms(&completed)) };
                    ended.push(Entry::Target(target, self.output_size(completed)));
                }
            }
            _ => {}
        }
    }

    fn announce(&mut self, label: String, configured: proto::TargetConfigured) {
        let rule =
            Arc::new((configured.kind.trim_end_matches(" rule").to_owned(), configured.tags));
        if !self.rules.contains(&rule) && self.may_keep(rule.1.iter().chain([&rule.0])) {
            self.rules.insert(Arc::clone(&rule));
        }
        if self.may_keep([&label]) {
            self.targets.entry(label).or_default().rule = self.rules.get(&rule).cloned();
        }
    }

    fn end(&mut self, id: TargetId, timeout_ms: u64) -> Target {
        let mut unknown = KnownTarget::default();
        let is_kept = self.targets.contains_key(&id.label) || self.may_keep([&id.label]);
        let known =
            if is_kept { self.targets.entry(id.label.clone()).or_default() } else { &mut unknown };
        known.has_ended = true;
        known.timeout_ms = known.timeout_ms.max(timeout_ms);
        Target { configuration: id.configuration.unwrap_or_default().id, ..known.named(id.label) }
    }

    fn test(&self, label: String, configuration: Option<proto::Id>) -> Test {
        let timeout_ms = self.targets.get(&label).map_or(0, |known| known.timeout_ms);
        Test {
            label,
            configuration: configuration.unwrap_or_default().id,
            timeout_ms,
            ..Test::default()
        }
    }

    fn output_size(&mut self, completed: proto::TargetComplete) -> OutputSize {
        let mut size = OutputSize::default();
        let mut roots = Vec::new();
        for group in completed.output_groups {
            let set = convert::file_set(proto::FileSet {
                files: group.inline_files,
                file_sets: group.file_sets,
            });
            if set.file_sets.is_empty() {
                size.add(OutputSize::of(&set.files));
            }
            roots.extend(set.file_sets);
        }
        let mut pending =
            Vec::from_iter(roots.iter().filter(|_| self.visited_sets < MAX_VISITED_SETS));
        let mut seen = HashSet::new();
        while let Some(id) = pending.pop() {
            self.visited_sets += 1;
            if let Some((own, included)) = self.sets.get(id).filter(|_| seen.insert(id)) {
                size.add(*own);
                pending.extend(included);
            }
        }
        size
    }

    fn may_keep<'a>(&mut self, texts: impl IntoIterator<Item = &'a String>) -> bool {
        self.kept_bytes +=
            texts.into_iter().map(|text| KEPT_ENTRY_BYTES + text.len()).sum::<usize>();
        self.kept_bytes <= MAX_KEPT_BYTES
    }
}

impl KnownTarget {
    fn named(&self, label: String) -> Target {
        let (kind, tags) = self.rule.as_deref().cloned().unwrap_or_default();
        Target { label, kind, tags, ..Target::default() }
    }
}

impl OutputSize {
    fn of(files: &[File]) -> Self {
        let sizes = files.iter().filter_map(|file| file.size_bytes);
        Self { files: files.len() as u64, bytes: sizes.fold(0, u64::saturating_add) }
    }

    const fn add(&mut self, more: Self) {
        self.files += more.files;
        self.bytes = self.bytes.saturating_add(more.bytes);
    }
}
