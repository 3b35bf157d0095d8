//! Decides whether reuse itself is to blame when a reused result differs from plain executions of
//! the action. That verdict bans reuse for the command, so chance must be ruled out.

use bbb_rows::Verdict;
use bbb_scheduler::LayerUse;
use bbb_tracker::ResultSummary;

/// How often a difference must repeat before reuse is called wrong. An action that has two outcomes
/// by chance, as a flaky test has, gets that far at most once in `4^ROUNDS` rechecks.
const ROUNDS: usize = 8;

/// The verdict on a reused result that differs from two equal plain executions, one of which is
/// `plain`.
///
/// Two executions on one day also agree on an output that contains the date, and a flaky test can
/// fail twice. So `execute` alternates between the action that the result came from, run on the
/// input layer that records reads (`LayerUse::Always`), and the requested action without that layer
/// (`LayerUse::Never`). Reuse is wrong only if they always differ, whether the matching of read
/// sets or the layer is at fault.
pub(crate) async fn verdict<F>(
    plain: &ResultSummary,
    mut execute: impl FnMut(LayerUse) -> F,
) -> Verdict
where
    F: Future<Output = Option<ResultSummary>>,
{
    for layer_use in [LayerUse::Always, LayerUse::Never].repeat(ROUNDS) {
        let Some(again) = execute(layer_use).await else { return Verdict::Inconclusive };
        if again.agrees_with(plain) != (layer_use == LayerUse::Never) {
            return Verdict::Nondeterministic;
        }
    }
    Verdict::WrongReuse
}
