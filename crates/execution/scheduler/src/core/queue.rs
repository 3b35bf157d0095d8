//! The queue of one pool, ordered by priority, then fairly between flows, then by age. A flow is
//! the set of operations of one build.
//!
//! The flow with the fewest tasks on workers goes first. This is fair for short and long tasks
//! alike and needs no duration estimates. Ties go to the flow that was served longest ago, so flows
//! alternate when they outnumber the slots. Updates take time logarithmic in the queue's length.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use bbb_digest::InstanceName;

use super::limits::{MAX_EXACT_POSITION, MAX_IDLE_FLOWS};

/// An operation's sequence number, in order of admission. Requeueing does not change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Seq(pub(crate) u64);

/// The unit of fair sharing: one build in one instance.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Flow {
    pub(crate) instance: InstanceName,
    pub(crate) invocation: Arc<str>,
}

/// Queued operations in dispatch order.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    /// By priority. A lower number is more urgent.
    levels: BTreeMap<i32, Level>,
    flows: HashMap<Arc<Flow>, FlowState>,
    by_age: BTreeSet<Seq>,
    /// Flows without operations, by when they were served. If they were forgotten at once, a build that sends one action
    /// after another would always count as never served.
    idle: BTreeMap<u64, Arc<Flow>>,
}

/// The flows that wait at one priority.
#[derive(Debug, Default)]
struct Level {
    /// Keyed by the flow's number of tasks on workers, then by when it was served, then by its oldest
    /// operation at this priority.
    order: BTreeMap<(u32, u64, Seq), Arc<Flow>>,
    operations: usize,
}

#[derive(Debug, Default)]
struct FlowState {
    /// How many of its tasks are on workers.
    running: u32,
    /// When a task last went to a worker, as a number that grows; 0 if none has.
    served: u64,
    /// Its queued operations, each with its priority.
    waiting: BTreeSet<(i32, Seq)>,
}

/// Sort key of a queue's next operation. Among several queues, the smallest goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Head {
    pub(crate) priority: i32,
    pub(crate) running: u32,
    pub(crate) served: u64,
    pub(crate) seq: Seq,
}

impl Queue {
    pub(crate) fn len(&self) -> usize {
        self.by_age.len()
    }

    /// How many operations wait at this priority.
    pub(crate) fn len_at(&self, priority: i32) -> usize {
        self.levels.get(&priority).map_or(0, |level| level.operations)
    }

    /// The most and the least urgent priority; nothing if the queue is empty.
    pub(crate) fn priority_bounds(&self) -> impl Iterator<Item = i32> {
        let ends = [self.levels.first_key_value(), self.levels.last_key_value()];
        ends.into_iter().flatten().map(|(priority, _)| *priority)
    }

    /// Returns the shared `Arc` of this flow, or a new one.
    pub(crate) fn interned(&self, flow: Flow) -> Arc<Flow> {
        match self.flows.get_key_value(&flow) {
            Some((known, _)) => Arc::clone(known),
            None => Arc::new(flow),
        }
    }

    pub(crate) fn push(&mut self, priority: i32, flow: &Arc<Flow>, seq: Seq) {
        self.by_age.insert(seq);
        self.levels.entry(priority).or_default().operations += 1;
        self.change(flow, |state| {
            state.waiting.insert((priority, seq));
        });
    }

    pub(crate) fn remove(&mut self, priority: i32, flow: &Arc<Flow>, seq: Seq) {
        if !self.by_age.remove(&seq) {
            return;
        }
        self.change(flow, |state| {
            state.waiting.remove(&(priority, seq));
        });
        if let Some(level) = self.levels.get_mut(&priority) {
            level.operations -= 1;
            if level.operations == 0 {
                self.levels.remove(&priority);
            }
        }
    }

    /// A task of the flow went to a worker. `served` must be greater at each call.
    pub(crate) fn started(&mut self, flow: &Arc<Flow>, served: u64) {
        self.change(flow, |state| {
            state.running += 1;
            state.served = served;
        });
    }

    /// A task of the flow came back from a worker.
    pub(crate) fn ended(&mut self, flow: &Arc<Flow>) {
        self.change(flow, |state| state.running = state.running.saturating_sub(1));
    }

    /// The next operation in dispatch order.
    pub(crate) fn head(&self) -> Option<Head> {
        let (&priority, level) = self.levels.first_key_value()?;
        let (&(running, served, seq), _) = level.order.first_key_value()?;
        Some(Head { priority, running, served, seq })
    }

    pub(crate) fn oldest(&self) -> Option<Seq> {
        self.by_age.first().copied()
    }

    /// Estimates how many operations go before this one: all more urgent ones, plus as many from
    /// each flow at its priority as precede it in its own flow.
    pub(crate) fn ahead(&self, priority: i32, flow: &Arc<Flow>, seq: Seq) -> u64 {
        let urgent: usize = self.levels.range(..priority).map(|(_, level)| level.operations).sum();
        let Some(level) = self.levels.get(&priority) else { return urgent as u64 };
        let own = self.flows.get(flow).map_or(0, |state| state.before(priority, seq));
        let fair = own.saturating_mul(level.order.len());
        (urgent + fair.min(level.operations.saturating_sub(1))) as u64
    }

    /// All queued operations, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Seq> {
        self.by_age.iter().copied()
    }

    /// Applies `change` to a flow and re-sorts the flow at each of its priorities.
    fn change(&mut self, flow: &Arc<Flow>, change: impl FnOnce(&mut FlowState)) {
        let state = self.flows.entry(Arc::clone(flow)).or_default();
        if state.is_idle() {
            self.idle.remove(&state.served);
        }
        for (priority, key) in state.sort_keys() {
            if let Some(level) = self.levels.get_mut(&priority) {
                level.order.remove(&key);
            }
        }
        change(state);
        for (priority, key) in state.sort_keys() {
            self.levels.entry(priority).or_default().order.insert(key, Arc::clone(flow));
        }
        if !state.is_idle() {
            return;
        }
        if state.served == 0 {
            self.flows.remove(flow);
            return;
        }
        self.idle.insert(state.served, Arc::clone(flow));
        if self.idle.len() > MAX_IDLE_FLOWS
            && let Some((_, oldest)) = self.idle.pop_first()
        {
            self.flows.remove(&oldest);
        }
    }
}

impl FlowState {
    fn is_idle(&self) -> bool {
        self.running == 0 && self.waiting.is_empty()
    }

    /// How many of the flow's operations precede `seq` at this priority. Exact below
    /// [`MAX_EXACT_POSITION`], otherwise interpolated from the sequence numbers.
    fn before(&self, priority: i32, seq: Seq) -> usize {
        let level = (priority, Seq(0))..=(priority, Seq(u64::MAX));
        let counted = self.waiting.range(level.clone()).take_while(|(_, other)| *other < seq);
        let counted = counted.take(MAX_EXACT_POSITION).count();
        if counted < MAX_EXACT_POSITION {
            return counted;
        }
        let mut ends = self.waiting.range(level);
        let first = ends.next();
        let last = ends.next_back();
        let (Some((_, first)), Some((_, last))) = (first, last) else { return counted };
        let offset = seq.0.saturating_sub(first.0);
        let span = last.0.saturating_sub(first.0).max(1);
        let guess = u128::from(offset) * self.waiting.len() as u128 / u128::from(span);
        usize::try_from(guess).unwrap_or(usize::MAX).max(counted)
    }

    /// The flow's key at each priority where it waits.
    fn sort_keys(&self) -> impl Iterator<Item = (i32, (u32, u64, Seq))> {
        let first = self.waiting.first().copied();
        let next = |&(priority, _): &(i32, Seq)| {
            self.waiting.range((priority + 1, Seq(0))..).next().copied()
        };
        std::iter::successors(first, next)
            .map(|(priority, seq)| (priority, (self.running, self.served, seq)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(name: &str) -> Arc<Flow> {
        Arc::new(Flow { instance: InstanceName::default(), invocation: name.into() })
    }

    fn take(queue: &mut Queue, flows: &[(Seq, Arc<Flow>)], served: u64) -> Option<u64> {
        let head = queue.head()?;
        let flow = &flows.iter().find(|(seq, _)| *seq == head.seq).unwrap().1;
        queue.remove(head.priority, flow, head.seq);
        queue.started(flow, served);
        Some(head.seq.0)
    }

    #[test]
    fn orders_by_priority_then_fairness_then_age() {
        let big = flow("big");
        let small = flow("small");
        let mut queue = Queue::default();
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
            queue.push(priority, flow, Seq(seq));
            flows.push((Seq(seq), Arc::clone(flow)));
        }
        // One is more urgent. One precedes it in its own flow, and the estimate counts that for each of the two flows.
        assert_eq!(queue.ahead(0, &big, Seq(2)), 1 + 2);
        assert_eq!(queue.oldest(), Some(Seq(1)));
        let order: Vec<_> = (1..).map_while(|served| take(&mut queue, &flows, served)).collect();
        // 5 is the most urgent. It gives `big` a task on a worker, so 4 of `small` goes before the older 1, 2 and 3.
        assert_eq!(order, [5, 4, 1, 2, 3, 6]);
        assert_eq!(queue.len(), 0);
        for (_, flow) in &flows {
            queue.ended(flow);
        }
        assert!(queue.levels.is_empty());
        assert_eq!((queue.flows.len(), queue.idle.len()), (2, 2));
    }

    #[test]
    fn remembers_a_bounded_number_of_idle_flows() {
        let mut queue = Queue::default();
        for served in 1..=2 * MAX_IDLE_FLOWS as u64 {
            let flow = flow(&served.to_string());
            queue.started(&flow, served);
            queue.ended(&flow);
        }
        assert_eq!(queue.flows.len(), MAX_IDLE_FLOWS);
    }
}
