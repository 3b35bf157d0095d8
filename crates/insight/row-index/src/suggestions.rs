//! Suggestions for the search and filter fields of the web UI: the values of recent builds, and the
//! labels that contain some text.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::{
    error::Result,
    index::RowIndex,
    rollup::{TARGETS, TESTS},
};

/// How many of the latest builds supply values.
const RECENT_BUILDS: usize = 500;
/// The most values of one filter, and the most labels.
const MAX_SUGGESTED: usize = 50;
/// Labels are searched in this many of the latest days that have rows.
const SEARCHED_DAYS: usize = 30;
/// No further day is searched after this many labels.
const MAX_EXAMINED_LABELS: usize = 300_000;

/// The values that recent builds have for the fields of a [`BuildFilter`](crate::BuildFilter), the
/// commonest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FilterValues(BTreeMap<&'static str, Vec<String>>);

impl FilterValues {
    /// The values of `user`, `identity`, `branch`, `repo`, `command`, `tool`, `pattern` or
    /// `target`. Other fields have none.
    pub fn of(&self, field: &str) -> &[String] {
        self.0.get(field).map_or(&[], Vec::as_slice)
    }
}

/// The labels that contain some text, ignoring case, in alphabetical order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelMatches {
    /// The labels that end in the text after a `:` or `/`, as `//tests:cart_test` ends in
    /// `cart_test`.
    pub named: BTreeSet<String>,
    /// Those that contain the text anywhere else.
    pub partial: BTreeSet<String>,
}

impl RowIndex {
    /// The values to suggest in the filters of a list of builds.
    pub async fn filter_values(&self) -> Result<FilterValues> {
        const FIELDS: [&str; 7] =
            ["user", "branch", "repo", "command", "tool", "pattern", "identity"];
        self.read(|db| {
            let mut select = db.prepare_cached(
                "SELECT user_name, branch, repo, command, tool, pattern, identity FROM builds ORDER BY started DESC LIMIT ?",
            )?;
            let mut rows = select.query([RECENT_BUILDS as i64])?;
            let mut counts = BTreeMap::<_, HashMap<String, usize>>::new();
            let mut count = |field, value: &str| {
                *counts.entry(field).or_default().entry(value.to_owned()).or_default() += 1;
            };
            while let Some(row) = rows.next()? {
                for (column, field) in FIELDS.into_iter().enumerate() {
                    count(field, row.get_ref(column)?.as_str()?);
                }
                let patterns = row.get_ref("pattern")?.as_str()?.split(' ');
                patterns.filter(|word| is_label(word)).for_each(|label| count("target", label));
            }
            Ok(FilterValues(counts.into_iter().map(|(field, all)| (field, commonest(all))).collect()))
        })
        .await
    }

    /// The labels with `text` in them, among the tests and the targets with actions of recent days.
    pub async fn labels_matching(&self, text: &str) -> Result<LabelMatches> {
        let text = text.trim().trim_start_matches(':').to_lowercase();
        self.read(move |db| {
            let mut days = db.prepare_cached("SELECT day FROM days ORDER BY day DESC LIMIT ?")?;
            let mut matches = LabelMatches::default();
            let mut examined = 0;
            for day in days.query_map([SEARCHED_DAYS as i64], |row| row.get(0))? {
                let day = day?;
                let mut examine = |label: &str| {
                    examined += 1;
                    matches.examine(label, &text);
                };
                TESTS.on_day(db, day, |label, _| examine(label))?;
                TARGETS.on_day(db, day, |label, _| examine(label))?;
                if examined >= MAX_EXAMINED_LABELS {
                    break;
                }
            }
            Ok(matches)
        })
        .await
    }
}

impl LabelMatches {
    fn examine(&mut self, label: &str, text: &str) {
        let lower_case = label.to_lowercase();
        // Actions without a target are summed under the path of an output, which is not a label and
        // lacks the colon.
        if !label.contains(':') || !lower_case.contains(text) {
            return;
        }
        let before = lower_case.strip_suffix(text);
        let is_named = before.is_some_and(|before| before.ends_with([':', '/']));
        let labels = if is_named { &mut self.named } else { &mut self.partial };
        labels.insert(label.to_owned());
        if labels.len() > MAX_SUGGESTED {
            labels.pop_last();
        }
    }
}

/// Whether a pattern names one target.
fn is_label(pattern: &str) -> bool {
    let name = pattern.split_once(':').map(|(_, name)| name);
    pattern.starts_with(['/', '@'])
        && name.is_some_and(|name| !["all", "*", "all-targets"].contains(&name))
}

fn commonest(counts: HashMap<String, usize>) -> Vec<String> {
    let mut values: Vec<_> = counts.into_iter().filter(|(value, _)| !value.is_empty()).collect();
    values.sort_by(|(a, a_count), (b, b_count)| b_count.cmp(a_count).then_with(|| a.cmp(b)));
    values.into_iter().take(MAX_SUGGESTED).map(|(value, _)| value).collect()
}
