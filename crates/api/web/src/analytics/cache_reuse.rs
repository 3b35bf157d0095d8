//! The headlines on `/cache` about `--reuse`, which answers an action with the result of an earlier
//! execution that read none of the changed inputs. They report the time that reuse saved or would
//! have saved, and any wrong results.

use bbb_html::Tone;
use bbb_html::format::plural;
use bbb_row_index::rollup::ReuseUsage;

use super::{cells::hours, links};
use crate::headline::{Headline, Sentence};

const REUSED_ACTIONS_SQL: &str = "SELECT ts, target, action, reuse, reused_from, unread_changes FROM actions\n\
                    WHERE reuse != '' ORDER BY ts DESC LIMIT 100";
const RECHECKS_SQL: &str = "SELECT ts, target, action, verdict, reused_from, paths FROM rechecks\n\
                        WHERE reused_from != '' ORDER BY ts DESC LIMIT 100";

/// Up to two sentences: one if reused results were served, and one if they were only compared with
/// real executions.
pub(super) fn headlines(reuse: &ReuseUsage) -> Vec<Headline> {
    let (tone, query) = match (reuse.wrong, unexplained(reuse)) {
        (0, 0) => (Tone::Good, REUSED_ACTIONS_SQL),
        (0, _) => (Tone::Warn, REUSED_ACTIONS_SQL),
        _ => (Tone::Bad, RECHECKS_SQL),
    };
    let sentences = [("reuse_saved", served(reuse)), ("reuse_would_save", compared(reuse))];
    let headline = |(kind, text): (_, Option<String>)| {
        Some(Headline::new(kind, tone, Sentence::new(text?)).link(links::query(query)))
    };
    sentences.into_iter().filter_map(headline).collect()
}

/// The sentence about results that clients received through reuse.
fn served(ReuseUsage { served, wrong, .. }: &ReuseUsage) -> Option<String> {
    let checks = match wrong {
        0 => String::new(),
        _ => format!(", but rechecks found {}", plural(*wrong, "wrong result")),
    };
    let actions = plural(served.count, "action");
    (served.count > 0).then(|| format!("Reuse saved {} in {actions}{checks}.", hours(served.sum)))
}

/// The sentence about actions that executed anyway, and were compared with the reusable result.
fn compared(reuse @ ReuseUsage { compared, differed, wrong, .. }: &ReuseUsage) -> Option<String> {
    let answers = match (*wrong, unexplained(reuse)) {
        _ if *differed == 0 => "and no answer would have differed".to_owned(),
        (0, 0) => format!(
            "and no answer would have differed, apart from {} whose outputs differ from run to run anyway",
            plural(*differed, "action")
        ),
        (0, count) => {
            format!(
                "but {} would have differed for a reason that is not known",
                plural(count, "answer")
            )
        }
        (count, _) => format!("but {} would have been wrong", plural(count, "answer")),
    };
    let (time, actions) = (hours(compared.sum), plural(compared.count, "action"));
    (compared.count > 0).then(|| format!("Reuse would have saved {time} in {actions}, {answers}."))
}

/// The differences that no recheck has judged.
fn unexplained(reuse: &ReuseUsage) -> u64 {
    reuse.differed.saturating_sub(reuse.nondeterministic + reuse.wrong)
}

#[cfg(test)]
mod tests {
    use bbb_row_index::rollup::Tally;

    use super::*;

    #[test]
    fn a_difference_is_called_harmless_only_after_its_recheck() {
        for ([differed, nondeterministic, wrong], end) in [
            ([0, 0, 0], "and no answer would have differed."),
            ([2, 2, 0], "apart from 2 actions whose outputs differ from run to run anyway."),
            ([3, 2, 0], "but 1 answer would have differed for a reason that is not known."),
            ([3, 1, 1], "but 1 answer would have been wrong."),
        ] {
            let tally = Tally { count: 9, sum: 1 };
            let reuse = ReuseUsage {
                compared: tally,
                differed,
                nondeterministic,
                wrong,
                ..Default::default()
            };
            let sentence = compared(&reuse).unwrap();
            assert!(sentence.ends_with(end), "{sentence}");
            assert_eq!(served(&reuse), None);
        }
    }
}
