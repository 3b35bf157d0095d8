//! The dispatch order within one action queue: by priority, then fairly between identities
//! ([`Share`]), then fairly between the builds of an identity ([`Flow`]), then by critical path and
//! age.
//!
//! The share, and then the flow, with the fewest tasks on workers goes first. This is fair for
//! short and long tasks alike. Ties go to the one that was served longest ago, so they alternate
//! when they outnumber the slots. Updates take time logarithmic in the queue's length.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use bbb_digest::InstanceName;

use super::limits::{MAX_EXACT_POSITION, MAX_IDLE_FLOWS};
use crate::Share;

/// An operation's sequence number, in order of admission. Requeueing does not change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct OperationSeq(pub(crate) u64);

/// An operation's place within its flow. The smallest goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SortKey {
    /// A lower number is more urgent.
    pub(crate) priority: i32,
    /// Grows with the estimated critical path that starts at the operation.
    pub(crate) rank: Reverse<u8>,
    pub(crate) seq: OperationSeq,
}

/// One build in one instance: a flow in the sense of fair queuing.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Flow {
    pub(crate) instance: InstanceName,
    pub(crate) invocation: Arc<str>,
    pub(crate) share: Share,
}

/// How much of the cluster a share uses, over all action queues. The smallest goes first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ShareUsage {
    /// Its tasks on workers, divided by its weight.
    pub(crate) load: u64,
    /// When a task last went to a worker, on the core's logical clock.
    pub(crate) served: u64,
}

/// Queued operations in dispatch order.
#[derive(Debug, Default)]
pub(crate) struct FairQueue {
    /// The next operation of each share.
    heads: BTreeSet<Head>,
    /// The shares with queued operations, by name.
    shares: HashMap<Arc<str>, QueuedShare>,
    flows: HashMap<Arc<Flow>, FlowState>,
    /// How many of the flows have queued operations.
    waiting_flows: usize,
    /// How many operations wait at each priority.
    len_by_priority: BTreeMap<i32, usize>,
    by_age: BTreeSet<OperationSeq>,
    /// Flows without operations, by when they were served. If they were forgotten at once, a build
    /// that sends one action after another would always count as never served.
    idle: BTreeMap<u64, Arc<Flow>>,
}

#[derive(Debug, Default)]
struct QueuedShare {
    usage: ShareUsage,
    /// The next operation of each of its flows, with `usage` left at its default, because all flows
    /// of a share have the same.
    heads: BTreeSet<Head>,
}

#[derive(Debug, Default)]
struct FlowState {
    /// How many of its tasks are on workers.
    running: u32,
    /// When a task last went to a worker, on the core's logical clock; 0 if none has.
    served: u64,
    waiting: BTreeSet<SortKey>,
}

/// Sort key of a queue's next operation. Among several queues, the smallest goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Head {
    pub(crate) priority: i32,
    usage: ShareUsage,
    running: u32,
    served: u64,
    rank: Reverse<u8>,
    pub(crate) seq: OperationSeq,
}

impl FairQueue {
    pub(crate) fn len(&self) -> usize {
        self.by_age.len()
    }

    /// How many operations wait at this priority.
    pub(crate) fn len_at(&self, priority: i32) -> usize {
        self.len_by_priority.get(&priority).copied().unwrap_or(0)
    }

    /// The most and the least urgent priority; nothing if the queue is empty.
    pub(crate) fn priority_bounds(&self) -> impl Iterator<Item = i32> {
        let ends = [self.len_by_priority.first_key_value(), self.len_by_priority.last_key_value()];
        ends.into_iter().flatten().map(|(priority, _)| *priority)
    }

    /// Returns the shared `Arc` of this flow, or a new one.
    pub(crate) fn interned(&self, flow: Flow) -> Arc<Flow> {
        match self.flows.get_key_value(&flow) {
            Some((known, _)) => Arc::clone(known),
            None => Arc::new(flow),
        }
    }

    /// Adds an operation. `usage` is that of the flow's share.
    pub(crate) fn push(&mut self, sort_key: SortKey, flow: &Arc<Flow>, usage: ShareUsage) {
        self.by_age.insert(sort_key.seq);
        *self.len_by_priority.entry(sort_key.priority).or_default() += 1;
        if !self.shares.contains_key(&flow.share.name) {
            self.shares.insert(
                Arc::clone(&flow.share.name),
                QueuedShare { usage, heads: BTreeSet::new() },
            );
        }
        self.change_flow(flow, |state| {
            state.waiting.insert(sort_key);
        });
    }

    pub(crate) fn remove(&mut self, sort_key: SortKey, flow: &Arc<Flow>) {
        if !self.by_age.remove(&sort_key.seq) {
            return;
        }
        self.change_flow(flow, |state| {
            state.waiting.remove(&sort_key);
        });
        if let Some(count) = self.len_by_priority.get_mut(&sort_key.priority) {
            *count -= 1;
            if *count == 0 {
                self.len_by_priority.remove(&sort_key.priority);
            }
        }
    }

    /// Records that a task of the flow went to a worker. `served` must be greater at each call.
    pub(crate) fn started(&mut self, flow: &Arc<Flow>, served: u64) {
        self.change_flow(flow, |state| {
            state.running += 1;
            state.served = served;
        });
    }

    /// Records that a task of the flow came back from a worker.
    pub(crate) fn ended(&mut self, flow: &Arc<Flow>) {
        self.change_flow(flow, |state| state.running = state.running.saturating_sub(1));
    }

    /// Re-sorts a share, if it waits here.
    pub(crate) fn set_usage(&mut self, share: &str, usage: ShareUsage) {
        self.change_share(share, |share| share.usage = usage);
    }

    /// The next operation in dispatch order.
    pub(crate) fn head(&self) -> Option<Head> {
        self.heads.first().copied()
    }

    pub(crate) fn oldest(&self) -> Option<OperationSeq> {
        self.by_age.first().copied()
    }

    /// Estimates how many operations go before this one: all more urgent ones, plus as many from
    /// each flow as precede it in its own flow.
    pub(crate) fn ahead(&self, sort_key: SortKey, flow: &Arc<Flow>) -> u64 {
        let urgent: usize =
            self.len_by_priority.range(..sort_key.priority).map(|(_, count)| count).sum();
        let own = self.flows.get(flow).map_or(0, |state| state.before(sort_key));
        let fair = own.saturating_mul(self.waiting_flows);
        (urgent + fair.min(self.len_at(sort_key.priority).saturating_sub(1))) as u64
    }

    /// All queued operations, oldest first.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = OperationSeq> {
        self.by_age.iter().copied()
    }

    /// Applies `change` to a flow, and re-sorts the flow and its share.
    fn change_flow(&mut self, flow: &Arc<Flow>, change: impl FnOnce(&mut FlowState)) {
        let state = self.flows.entry(Arc::clone(flow)).or_default();
        if state.is_idle() {
            self.idle.remove(&state.served);
        }
        let before = state.head();
        change(state);
        let after = state.head();
        let idle_since = state.is_idle().then_some(state.served);
        if before != after {
            self.waiting_flows =
                self.waiting_flows + usize::from(after.is_some()) - usize::from(before.is_some());
            self.change_share(&flow.share.name, |share| replace(&mut share.heads, before, after));
        }
        match idle_since {
            None => {}
            Some(0) => drop(self.flows.remove(flow)),
            Some(served) => {
                self.idle.insert(served, Arc::clone(flow));
                if self.idle.len() > MAX_IDLE_FLOWS
                    && let Some((_, oldest)) = self.idle.pop_first()
                {
                    self.flows.remove(&oldest);
                }
            }
        }
    }

    fn change_share(&mut self, name: &str, change: impl FnOnce(&mut QueuedShare)) {
        let Some(share) = self.shares.get_mut(name) else { return };
        let before = share.head();
        change(share);
        let after = share.head();
        replace(&mut self.heads, before, after);
        if after.is_none() {
            self.shares.remove(name);
        }
    }
}

fn replace(heads: &mut BTreeSet<Head>, before: Option<Head>, after: Option<Head>) {
    if let Some(before) = before {
        heads.remove(&before);
    }
    heads.extend(after);
}

impl QueuedShare {
    fn head(&self) -> Option<Head> {
        Some(Head { usage: self.usage, ..*self.heads.first()? })
    }
}

impl FlowState {
    fn is_idle(&self) -> bool {
        self.running == 0 && self.waiting.is_empty()
    }

    fn head(&self) -> Option<Head> {
        let &SortKey { priority, rank, seq } = self.waiting.first()?;
        Some(Head {
            priority,
            usage: ShareUsage::default(),
            running: self.running,
            served: self.served,
            rank,
            seq,
        })
    }

    /// How many of the flow's operations precede `sort_key` at its priority. Exact below
    /// [`MAX_EXACT_POSITION`], otherwise interpolated from the sequence numbers.
    fn before(&self, sort_key: SortKey) -> usize {
        let level = SortKey { rank: Reverse(u8::MAX), seq: OperationSeq(0), ..sort_key }..sort_key;
        let counted = self.waiting.range(level).take(MAX_EXACT_POSITION).count();
        if counted < MAX_EXACT_POSITION {
            return counted;
        }
        let mut ends = self.waiting.range(
            SortKey { seq: OperationSeq(0), ..sort_key }..=SortKey {
                seq: OperationSeq(u64::MAX),
                ..sort_key
            },
        );
        let (Some(first), Some(last)) = (ends.next(), ends.next_back()) else { return counted };
        let offset = sort_key.seq.0.saturating_sub(first.seq.0);
        let span = last.seq.0.saturating_sub(first.seq.0).max(1);
        let guess = u128::from(offset) * self.waiting.len() as u128 / u128::from(span);
        usize::try_from(guess).unwrap_or(usize::MAX).max(counted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(name: &str) -> Arc<Flow> {
        Arc::new(Flow {
            instance: InstanceName::default(),
            invocation: name.into(),
            share: Share::default(),
        })
    }

    fn sort_key(priority: i32, seq: u64) -> SortKey {
        SortKey { priority, rank: Reverse(0), seq: OperationSeq(seq) }
    }

    fn take(
        ready: &mut FairQueue,
        flows: &[(OperationSeq, Arc<Flow>)],
        served: u64,
    ) -> Option<u64> {
        let head = ready.head()?;
        let flow = &flows.iter().find(|(seq, _)| *seq == head.seq).unwrap().1;
        ready.remove(sort_key(head.priority, head.seq.0), flow);
        ready.started(flow, served);
        Some(head.seq.0)
    }

    #[test]
    fn orders_by_priority_then_fairness_then_age() {
        let big = flow("big");
        let small = flow("small");
        let mut ready = FairQueue::default();
        let mut flows = Vec::new();
        let entries = [
            (0, &big, 1),
            (0, &big, 2),
            (0, &big, 3),
            (0, &small, 4),
            (-5, &big, 5),
            (7, &small, 6),
        ];
        for (priority, flow, seq) in entries {
            ready.push(sort_key(priority, seq), flow, ShareUsage::default());
            flows.push((OperationSeq(seq), Arc::clone(flow)));
        }
        // One is more urgent. One precedes it in its own flow, and the estimate counts that for
        // each of the two flows.
        assert_eq!(ready.ahead(sort_key(0, 2), &big), 1 + 2);
        assert_eq!(ready.oldest(), Some(OperationSeq(1)));
        let order: Vec<_> = (1..).map_while(|served| take(&mut ready, &flows, served)).collect();
        // 5 is the most urgent. It gives `big` a task on a worker, so 4 of `small` goes before the
        // older 1, 2 and 3.
        assert_eq!(order, [5, 4, 1, 2, 3, 6]);
        assert_eq!(ready.len(), 0);
        for (_, flow) in &flows {
            ready.ended(flow);
        }
        assert!(ready.len_by_priority.is_empty() && ready.shares.is_empty());
        assert_eq!((ready.flows.len(), ready.idle.len()), (2, 2));
    }

    #[test]
    fn remembers_a_bounded_number_of_idle_flows() {
        let mut ready = FairQueue::default();
        for served in 1..=2 * MAX_IDLE_FLOWS as u64 {
            let flow = flow(&served.to_string());
            ready.started(&flow, served);
            ready.ended(&flow);
        }
        assert_eq!(ready.flows.len(), MAX_IDLE_FLOWS);
    }
}
