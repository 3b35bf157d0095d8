//! A compact form of a build's action rows, so that the miss analysis can keep hundreds of
//! thousands in memory, and the keys that match them with earlier requests.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;

use bbb_action_diff::action_digest;
use bbb_digest::Digest;
use bbb_row_index::{LookupKey, RowIndex};
use bbb_rows::{
    ActionRow, Cause, CauseKind, Change, MissReason, MissRow, NotReused, Outcome, Timestamp,
};

use crate::{Result, blocking};

/// One request for an action. The fields mean what the columns of [`ActionRow`] mean.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) digest: Digest,
    pub(crate) ts: Timestamp,
    /// For a request that followed a failed lookup, the time of that lookup.
    pub(crate) started: Timestamp,
    /// Whether this is a failed lookup, or followed one for the same action.
    pub(crate) was_looked_up: bool,
    /// Whether the action was executed, merged or uploaded, and not cancelled.
    pub(crate) has_run: bool,
    pub(crate) outcome: Outcome,
    pub(crate) miss_reason: MissReason,
    /// Empty unless the reason is `Tools`.
    pub(crate) changed_tool: Arc<str>,
    pub(crate) has_result: bool,
    pub(crate) failed: bool,
    pub(crate) not_reused: NotReused,
    pub(crate) exec_us: u64,
    pub(crate) output_bytes: u64,
    /// A hash of instance, target, mnemonic and output paths, which survives edits; 0 if not known.
    pub(crate) shape: u64,
    /// `None` if nothing identifies the action across its versions.
    pub(crate) identity: Option<ActionIdentity>,
    pub(crate) instance: Arc<str>,
    pub(crate) scope: Arc<str>,
    pub(crate) node: Arc<str>,
    pub(crate) invocation: Arc<str>,
    pub(crate) tool: Arc<str>,
    pub(crate) target: Arc<str>,
    pub(crate) mnemonic: Arc<str>,
    pub(crate) output: Box<str>,
}

/// Identifies an action across its *versions*, which have the same target and outputs but other
/// inputs or another command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ActionIdentity {
    pub(crate) in_any_configuration: MatchKey,
    /// Equal only within one configuration.
    pub(crate) exact: MatchKey,
}

/// A hash that matching requests share. The variant says how closely they match.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum MatchKey {
    /// The same action digest in the same instance.
    Digest(u64),
    /// Versions of an action in one configuration.
    SameConfiguration(u64),
    /// Versions of an action in any configuration.
    AnyConfiguration(u64),
}

impl MatchKey {
    pub(crate) fn of_digest(instance: &str, action: &str) -> Self {
        Self::Digest(hash((instance, action)))
    }

    /// The group number in an `ActionSearch`. One search uses only one variant.
    pub(crate) fn group_id(self) -> u64 {
        let (Self::Digest(id) | Self::SameConfiguration(id) | Self::AnyConfiguration(id)) = self;
        id
    }
}

impl ActionIdentity {
    pub(crate) fn of(row: &ActionRow) -> Option<Self> {
        if row.shape == 0 {
            return None;
        }
        if !is_test(&row.mnemonic, &row.target) {
            // The shape leaves out the configuration. The path of the first output contains it.
            let exact = MatchKey::SameConfiguration(hash((row.shape, &row.output)));
            return Some(Self {
                in_any_configuration: MatchKey::AnyConfiguration(row.shape),
                exact,
            });
        }
        // A test writes only some of the outputs that it declares, and a cache hit shows only
        // those. Its shape therefore varies, and its target identifies it instead.
        let test = hash((&row.instance, &row.target, writes_report(&row.output)));
        let folder = row.output.rsplit_once("/test.").map_or("", |(folder, _)| folder);
        Some(Self {
            in_any_configuration: MatchKey::AnyConfiguration(test),
            exact: MatchKey::SameConfiguration(hash((test, folder))),
        })
    }
}

impl Request {
    pub(crate) fn of(row: &ActionRow, names: &mut Interner) -> Option<Self> {
        Some(Self {
            digest: action_digest(row)?,
            ts: row.ts,
            started: row.started(),
            was_looked_up: row.outcome == Outcome::Miss,
            has_run: row.outcome.ran() && !row.cancelled(),
            outcome: row.outcome,
            miss_reason: row.miss_reason,
            changed_tool: names.intern(&row.changed_tool),
            has_result: row.exit_code.is_some(),
            failed: row.failed(),
            not_reused: row.not_reused,
            exec_us: row.exec_us,
            output_bytes: row.output_bytes,
            shape: row.shape,
            identity: ActionIdentity::of(row),
            instance: names.intern(&row.instance),
            scope: names.intern(&row.scope),
            node: names.intern(&row.node),
            invocation: names.intern(&row.invocation),
            tool: names.intern(&row.tool),
            target: names.intern(&row.target),
            mnemonic: names.intern(&row.mnemonic),
            output: row.output.as_str().into(),
        })
    }

    /// A key that the rows of all versions of the action have.
    pub(crate) fn identity_key(&self) -> LookupKey {
        if self.is_test() {
            LookupKey::Target(self.target.to_string())
        } else {
            LookupKey::Shape(self.shape.cast_signed())
        }
    }

    pub(crate) fn is_test(&self) -> bool {
        is_test(&self.mnemonic, &self.target)
    }

    /// Whether this is the action that Bazel runs after a test that wrote no `test.xml`.
    pub(crate) fn is_test_report(&self) -> bool {
        self.is_test() && writes_report(&self.output)
    }

    /// `hash/size`, as in rows.
    pub(crate) fn action(&self) -> String {
        format!("{}/{}", self.digest.hex(), self.digest.size_bytes())
    }

    /// The row that gives this miss a reason, so far without causes.
    pub(crate) fn miss_row(&self, reason: MissReason) -> MissRow {
        let cause = (reason == MissReason::Tools)
            .then(|| Cause::new(CauseKind::Tool, Change::Changed, &self.changed_tool));
        MissRow {
            ts: self.ts,
            instance: self.instance.to_string(),
            node: self.node.to_string(),
            invocation: self.invocation.to_string(),
            target: self.target.to_string(),
            mnemonic: self.mnemonic.to_string(),
            output: self.output.to_string(),
            action: self.action(),
            exec_us: self.exec_us,
            reason,
            first_reason: self.miss_reason,
            causes: cause.as_ref().map(Cause::to_string).unwrap_or_default(),
            ..MissRow::default()
        }
    }
}

/// Stores each repeated name once.
#[derive(Default)]
pub(crate) struct Interner(HashSet<Arc<str>>);

impl Interner {
    fn intern(&mut self, name: &str) -> Arc<str> {
        self.0.get(name).cloned().unwrap_or_else(|| {
            let name = Arc::from(name);
            self.0.insert(Arc::clone(&name));
            name
        })
    }
}

/// The hits and misses of one build, ordered by their start.
#[derive(Default)]
pub(crate) struct Requests(pub(crate) Vec<Request>);

impl Requests {
    pub(crate) async fn load(index: &RowIndex, id: &str) -> Result<Self> {
        let mut names = Interner::default();
        let all = index.map_actions_of(id, move |row| Request::of(&row, &mut names)).await?;
        blocking(|| Self::new(all)).await
    }

    /// Merges each failed lookup into the request that followed it.
    pub(crate) fn new(mut all: Vec<Request>) -> Self {
        all.sort_by_cached_key(|request| (request.ts, request.outcome.ran(), request.digest));
        let mut lookups = HashMap::new();
        all.retain_mut(|request| {
            if request.outcome == Outcome::Miss {
                lookups.insert(request.digest, request.started);
            } else if let Some(&started) = lookups.get(&request.digest) {
                request.was_looked_up = true;
                request.started = request.started.min(started);
            }
            request.outcome != Outcome::Miss
        });
        all.sort_by_cached_key(|request| (request.started, request.ts));
        Self(all)
    }

    /// The requests whose action has run.
    pub(crate) fn misses(&self) -> impl Iterator<Item = &Request> {
        self.0.iter().filter(|request| request.has_run)
    }
}

pub(crate) fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

fn is_test(mnemonic: &str, target: &str) -> bool {
    mnemonic == "TestRunner" && !target.is_empty()
}

fn writes_report(first_output: &str) -> bool {
    first_output.ends_with("/test.xml")
}
