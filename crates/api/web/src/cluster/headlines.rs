//! Composes the sentence at the top of each of the cluster's pages, about the health of the nodes
//! and the load on the slots.

use bbb_html::{Tone, format};
use bbb_scheduler::WorkCounts;

use super::notices::health;
use super::state::ClusterState;
use crate::headline::{Headline, Sentence};

/// How many nodes a sentence names.
const MAX_NAMED: usize = 3;

/// `All 3 nodes are healthy; 5 of 16 slots are busy, and no action is queued.`
pub(super) fn of_cluster(state: &ClusterState) -> Headline {
    let (tone, nodes) = healthy_nodes(state);
    match slot_usage(state) {
        Some((load_tone, slot_usage)) => {
            let shows_load =
                load_tone == Tone::Bad || tone == Tone::Good && state.work.queued() > 0;
            let tone = if shows_load { load_tone } else { tone };
            Headline::new("cluster", tone, Sentence::new(format!("{nodes}; {slot_usage}.")))
        }
        None => Headline::new(
            "cluster",
            Tone::Warn,
            Sentence::new(format!("{nodes}; the queue is not known.")),
        ),
    }
}

/// `None` while the scheduler does not answer, because a warning banner then takes the headline's
/// place.
pub(super) fn of_queue(state: &ClusterState) -> Option<Headline> {
    let (tone, slot_usage) = slot_usage(state)?;
    let (initial, rest) = slot_usage.split_at_checked(1)?;
    Some(Headline::new("queue", tone, Sentence::new(format!("{}{rest}.", initial.to_uppercase()))))
}

/// `2 of 3 nodes are healthy; see a (disk full).`
pub(super) fn of_nodes(state: &ClusterState) -> Headline {
    let (tone, nodes) = healthy_nodes(state);
    let mut text = Sentence::new(nodes);
    let states = state.nodes.iter().map(|node| (node, health(node, &state.findings)));
    let mut others = states.filter(|(_, (tone, _))| *tone != Tone::Good);
    for (index, (node, (_, label))) in others.by_ref().take(MAX_NAMED).enumerate() {
        let separator = if index == 0 { "; see " } else { ", " };
        text = text.words(separator).name(&node.name).words(format!(" ({})", label.to_lowercase()));
    }
    let end = match others.count() {
        0 => ".".to_owned(),
        more => format!(" and {more} more."),
    };
    Headline::new("nodes", tone, text.words(end))
}

fn healthy_nodes(state: &ClusterState) -> (Tone, String) {
    let tones: Vec<_> = state.nodes.iter().map(|node| health(node, &state.findings).0).collect();
    let worst =
        [Tone::Bad, Tone::Warn, Tone::Neutral].into_iter().find(|tone| tones.contains(tone));
    let healthy = tones.iter().filter(|tone| **tone == Tone::Good).count();
    let lost = &state.lost_machines;
    let text = match (healthy, tones.len()) {
        (1.., _) if !lost.is_empty() => {
            format!(
                "{} {} healthy",
                format::plural(healthy as u64, "node"),
                is_or_are(healthy as u64)
            )
        }
        (1, 1) => "The only node is healthy".to_owned(),
        (0, _) => "No node is healthy".to_owned(),
        (2, 2) => "Both nodes are healthy".to_owned(),
        (_, all) if healthy == all => format!("All {all} nodes are healthy"),
        (_, all) => format!("{healthy} of {all} nodes {} healthy", is_or_are(healthy as u64)),
    };
    let named = match lost.len() {
        0 => return (worst.unwrap_or(Tone::Good), text),
        1..=MAX_NAMED => lost.join(", "),
        count => format!("{count} machines"),
    };
    let tone = if worst == Some(Tone::Bad) { Tone::Bad } else { Tone::Warn };
    (tone, format!("{text}, and the cluster has lost {named}"))
}

/// A clause about busy slots, queued actions and calls.
fn slot_usage(state: &ClusterState) -> Option<(Tone, String)> {
    if !state.scheduler_answers {
        return None;
    }
    let WorkCounts { slots, busy_slots: busy, running_actions, queued_actions, .. } = state.work;
    let mut text = match (busy, slots) {
        (_, 0) => "no node has worker slots".to_owned(),
        _ => format!(
            "{} of {} {} busy",
            format::count(busy),
            format::plural(slots, "slot"),
            is_or_are(busy)
        ),
    };
    // Workers take actions ahead of a free slot, so an empty queue does not mean that nothing
    // waits.
    let preparing = running_actions.saturating_sub(busy);
    if preparing > 0 {
        text += &format!(", workers hold {}", format::plural(preparing, "more action"));
    }
    for (calls, stage) in
        [(state.work.running_calls, "running"), (state.work.queued_calls, "queued")]
    {
        if calls > 0 {
            text += &format!(", {} {} {stage}", format::plural(calls, "call"), is_or_are(calls));
        }
    }
    if queued_actions == 0 {
        text += ", and no action is queued";
    } else {
        text += &format!(
            ", and {} {} queued, for up to {}",
            format::plural(queued_actions, "action"),
            is_or_are(queued_actions),
            format::millis(state.longest_action_wait_ms())
        );
    }
    // `pools` are the action queues. One that is asleep waits for an autoscaler, so its lack of
    // workers is not an error.
    let unmatched: u64 = state
        .pools
        .iter()
        .filter(|pool| pool.slots == 0 && !pool.is_asleep)
        .map(|pool| pool.queued)
        .sum();
    if unmatched > 0 {
        return Some((
            Tone::Bad,
            format!("{text}; no worker matches {} of them", format::count(unmatched)),
        ));
    }
    let is_idle = state.work.running() + state.work.queued() == 0;
    Some((if is_idle { Tone::Good } else { Tone::Running }, text))
}

fn is_or_are(count: u64) -> &'static str {
    if count == 1 { "is" } else { "are" }
}

#[cfg(test)]
mod tests {
    use super::super::state::ActionQueueSummary;
    use super::*;
    use crate::site::NodeSummary;

    fn state() -> ClusterState {
        let node = |name: &str| NodeSummary {
            name: name.into(),
            slots: 4,
            busy_slots: 2,
            ..NodeSummary::default()
        };
        let nodes = ["a", "b", "c"].map(node).into();
        let work =
            WorkCounts { slots: 12, busy_slots: 6, running_actions: 6, ..WorkCounts::default() };
        ClusterState { nodes, work, scheduler_answers: true, ..ClusterState::default() }
    }

    #[test]
    fn counts_slots_and_what_waits() {
        let mut state = state();
        let text = "All 3 nodes are healthy; 6 of 12 slots are busy, and no action is queued.";
        assert_eq!(of_cluster(&state).text.to_string(), text);
        state.work.running_actions = 7;
        state.work.queued_actions = 2;
        state.pools = vec![ActionQueueSummary {
            queued: 2,
            oldest_wait_ms: 5000,
            ..ActionQueueSummary::default()
        }];
        let text = "6 of 12 slots are busy, workers hold 1 more action, \
                    and 2 actions are queued, for up to 5.0 s; no worker matches 2 of them.";
        assert_eq!(of_queue(&state).unwrap().text.to_string(), text);
        assert_eq!(of_cluster(&state).tone, Tone::Bad);
        state.nodes[1].bucket_faults = 50;
        assert_eq!([of_nodes(&state).tone, of_cluster(&state).tone], [Tone::Warn, Tone::Bad]);
    }

    #[test]
    fn counts_calls_apart_from_slots() {
        let mut state = state();
        state.work =
            WorkCounts { slots: 2, running_calls: 3, queued_calls: 1, ..WorkCounts::default() };
        let text = "0 of 2 slots are busy, 3 calls are running, 1 call is queued, and no action is queued.";
        assert_eq!(of_queue(&state).unwrap().text.to_string(), text);
    }

    #[test]
    fn does_not_call_the_queue_empty_without_a_scheduler() {
        let state = ClusterState { scheduler_answers: false, ..state() };
        assert!(of_queue(&state).is_none());
        assert!(of_cluster(&state).text.to_string().ends_with("the queue is not known."));
    }

    #[test]
    fn names_the_nodes_that_are_not_healthy() {
        let mut state = state();
        state.nodes[1].bucket_faults = 50;
        let text = "2 of 3 nodes are healthy; see b (bucket requests fail).";
        assert_eq!(of_nodes(&state).text.to_string(), text);
    }
}
