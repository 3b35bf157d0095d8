//! Tombstones: stored requests to forget a build or a user's name (`buildbuildbuild forget`). The
//! compactor and every row index apply them, so rows that arrive late are forgotten too.

use std::{
    collections::{BTreeSet, HashMap},
    fmt,
    ops::RangeInclusive,
};

use bbb_rows::{AnyRow, InvocationRow, RowTable, TestRow, Timestamp};
use object_store::path::Path;

use crate::{archive::RowArchive, day::Day, error::Result, keys::invocation_of};

const FOLDER: &str = "forgotten";

/// Stands for the name of a forgotten user.
const PLACEHOLDER: &str = "<forgotten>";

/// What to forget. It holds only a hash of the id or name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ForgetSubject {
    /// All rows of an invocation.
    Build(blake3::Hash),
    /// A user's name, in the builds started so far.
    User(blake3::Hash),
}

impl ForgetSubject {
    /// The invocation with this id, ignoring ASCII case.
    pub fn build(id: &str) -> Self {
        Self::Build(hash(id))
    }

    /// The user with this name, ignoring ASCII case.
    pub fn user(name: &str) -> Self {
        Self::User(hash(name))
    }
}

/// One request to forget. It is stored as the name of an empty object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tombstone {
    /// The build or user name to forget.
    pub subject: ForgetSubject,
    /// When the request was made.
    pub written: Timestamp,
    /// The days whose files must be rewritten.
    pub days: RangeInclusive<Day>,
}

impl Tombstone {
    /// Whether a table may hold the subject on that day.
    pub(crate) fn affects(&self, table: RowTable, day: Day) -> bool {
        self.days.contains(&day)
            && match self.subject {
                ForgetSubject::Build(_) => table.column("invocation").is_some(),
                ForgetSubject::User(_) => matches!(table, RowTable::Invocations | RowTable::Tests),
            }
    }

    pub(crate) fn key(&self) -> Path {
        Path::from(format!("{FOLDER}/{self}"))
    }

    /// Reads a name as it is displayed.
    pub fn parse(name: &str) -> Option<Self> {
        let mut fields = name.split('_');
        let written = Timestamp(fields.next()?.parse().ok()?);
        let subject = match (fields.next()?, fields.next()?.parse().ok()?) {
            ("build", hash) => ForgetSubject::Build(hash),
            ("user", hash) => ForgetSubject::User(hash),
            _ => return None,
        };
        let days = Day::parse(fields.next()?)?..=Day::parse(fields.next()?)?;
        Some(Self { subject, written, days }).filter(|parsed| parsed.to_string() == name)
    }
}

impl fmt::Display for Tombstone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, hash) = match self.subject {
            ForgetSubject::Build(hash) => ("build", hash),
            ForgetSubject::User(hash) => ("user", hash),
        };
        write!(f, "{}_{kind}_{hash}_{}_{}", self.written.0, self.days.start(), self.days.end())
    }
}

/// All tombstones of a row archive.
#[derive(Debug, Default)]
pub struct Tombstones {
    pub(crate) all: Vec<Tombstone>,
    /// When each subject was last asked to be forgotten.
    latest: HashMap<ForgetSubject, Timestamp>,
}

impl Tombstones {
    /// Reads all tombstones with one listing.
    pub async fn list(archive: &RowArchive) -> Result<Self> {
        let mut all =
            archive.list(FOLDER, None, |meta| Tombstone::parse(meta.location.filename()?)).await?;
        all.sort_by_key(|tombstone| tombstone.written);
        let latest = all.iter().map(|tombstone| (tombstone.subject, tombstone.written)).collect();
        Ok(Self { all, latest })
    }

    /// The earlier requests to forget `subject`.
    pub fn of(&self, subject: ForgetSubject) -> impl Iterator<Item = &Tombstone> {
        self.all.iter().filter(move |tombstone| tombstone.subject == subject)
    }

    /// Changes when a tombstone is added or removed; 0 without any.
    pub fn checksum(&self) -> u32 {
        self.all
            .iter()
            .fold(0, |sum, tombstone| sum ^ crc32fast::hash(tombstone.to_string().as_bytes()))
    }

    /// Removes forgotten builds and names from `rows`. Returns whether there were any.
    pub fn scrub(&self, rows: &mut Vec<AnyRow>) -> bool {
        let count = rows.len();
        let mut renamed = false;
        rows.retain_mut(|row| {
            renamed |= self.scrub_name(row);
            !self.hides(row)
        });
        renamed || rows.len() < count
    }

    /// Whether the row belongs to a forgotten build.
    pub(crate) fn hides(&self, row: &AnyRow) -> bool {
        !self.all.is_empty()
            && invocation_of(row)
                .is_some_and(|id| self.latest.contains_key(&ForgetSubject::build(id)))
    }

    /// Replaces the names of forgotten users in the row. Returns whether it had any.
    pub(crate) fn scrub_name(&self, row: &mut AnyRow) -> bool {
        if self.all.is_empty() {
            return false;
        }
        let (started, texts) = match row {
            AnyRow::Invocation(InvocationRow {
                started,
                user_name,
                host,
                repo,
                branch,
                build_group,
                pattern,
                flags,
                ..
            }) => (*started, vec![user_name, host, repo, branch, build_group, pattern, flags]),
            AnyRow::Test(TestRow { started, repo, branch, .. }) => (*started, vec![repo, branch]),
            _ => return false,
        };
        let is_forgotten = |name: &str| {
            // A stored row can hold a name as Bazel sent it: UTF-8 read as Latin-1.
            let decoded = bbb_rows::spelling::decode_twice_encoded(name);
            let spellings = decoded.as_deref().into_iter().chain([name]);
            spellings
                .filter_map(|name| self.latest.get(&ForgetSubject::user(name)))
                .any(|&requested_at| started <= requested_at)
        };
        // A name is recognised as a whole value, or as a component of a path such as the branch
        // `dev1/fix`.
        let names = texts.iter().flat_map(|text| text.split('/').chain([text.as_str()]));
        let names: BTreeSet<_> =
            names.filter(|name| is_forgotten(name)).map(str::to_owned).collect();
        for text in texts {
            for name in &names {
                *text = without_word(text, name.trim());
            }
        }
        !names.is_empty()
    }

    /// The names of the tombstones that a day file must have applied.
    pub(crate) fn affecting(&self, table: RowTable, day: Day) -> Vec<String> {
        self.all
            .iter()
            .filter(|tombstone| tombstone.affects(table, day))
            .map(Tombstone::to_string)
            .collect()
    }
}

fn hash(text: &str) -> blake3::Hash {
    blake3::hash(text.trim().to_ascii_lowercase().as_bytes())
}

/// Replaces `word` ignoring ASCII case, except inside longer words.
fn without_word(text: &str, word: &str) -> String {
    let mut result = String::new();
    let mut copied = 0;
    for (start, _) in text.to_ascii_lowercase().match_indices(&word.to_ascii_lowercase()) {
        let end = start + word.len();
        if !text[..start].ends_with(char::is_alphanumeric)
            && !text[end..].starts_with(char::is_alphanumeric)
        {
            result.extend([&text[copied..start], PLACEHOLDER]);
            copied = end;
        }
    }
    result + &text[copied..]
}
