//! Plans the order and concurrency in which a worker downloads an action's inputs or uploads its
//! outputs.
//!
//! `--download_concurrency` bounds concurrent transfers. With a bucket index it applies only to
//! large blobs. Small blobs share bucket requests, so they are transferred in large groups, and
//! inputs in the bucket's storage order.

use std::time::Duration;

use bbb_digest::{Digest, InstanceName};
use futures::{Stream, StreamExt as _, future::join_all, stream};

use crate::Stores;

/// The largest blob that counts as small.
const MAX_SMALL_BYTES: u64 = 256 << 10;

/// The limits of a group of small blobs. Each output in it is an open file.
const GROUP_BYTES: u64 = 4 << 20;
const GROUP_BLOBS: usize = 512;

const CONCURRENT_GROUPS: usize = 2;

/// The timeout for looking up the storage order. It is short, so that a slow bucket does not delay
/// an action whose inputs are all cached locally.
const ORDER_TIMEOUT: Duration = Duration::from_secs(1);

/// A transfer schedule. It names each blob by its position in the caller's list of digests.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct TransferPlan {
    /// Small blobs. The transfers of one group start together.
    groups: Vec<Vec<usize>>,
    /// The blobs that are transferred singly, `concurrency` at a time.
    ungrouped: Vec<usize>,
    concurrency: usize,
}

impl TransferPlan {
    /// Plans downloads, of which `concurrency` large ones run at once.
    pub async fn of_inputs(
        stores: &Stores,
        instance: &InstanceName,
        digests: Vec<Digest>,
        concurrency: usize,
    ) -> Self {
        // Up to `concurrency` blobs are too few for their order to matter.
        if let Some(index) = stores.index().filter(|_| digests.len() > concurrency)
            && let Ok(Ok(order)) =
                tokio::time::timeout(ORDER_TIMEOUT, index.read_order(instance, &digests)).await
        {
            return Self::grouped(&digests, order, concurrency);
        }
        Self::of_outputs(stores, &digests, concurrency)
    }

    /// Plans uploads, of which `concurrency` large ones run at once.
    pub fn of_outputs(stores: &Stores, digests: &[Digest], concurrency: usize) -> Self {
        match stores.index() {
            Some(_) => Self::batched(digests, concurrency),
            None => {
                Self { groups: Vec::new(), ungrouped: (0..digests.len()).collect(), concurrency }
            }
        }
    }

    /// Plans transfers for a store in which concurrent small blobs share requests.
    pub fn batched(digests: &[Digest], concurrency: usize) -> Self {
        Self::grouped(digests, (0..digests.len()).collect(), concurrency)
    }

    fn grouped(digests: &[Digest], order: Vec<usize>, concurrency: usize) -> Self {
        let mut transfers = Self { concurrency, ..Self::default() };
        let mut group_bytes = 0;
        for position in order {
            let size_bytes = digests[position].size_bytes();
            match transfers.groups.last_mut() {
                _ if size_bytes > MAX_SMALL_BYTES => transfers.ungrouped.push(position),
                Some(group)
                    if group.len() < GROUP_BLOBS && group_bytes + size_bytes <= GROUP_BYTES =>
                {
                    group.push(position);
                    group_bytes += size_bytes;
                }
                _ => {
                    transfers.groups.push(vec![position]);
                    group_bytes = size_bytes;
                }
            }
        }
        transfers
    }

    /// Whether there is at most one group and no other blob, so that all transfers start together.
    pub fn is_single_group(&self) -> bool {
        self.groups.len() <= 1 && self.ungrouped.is_empty()
    }

    /// Runs `transfer` for each position, and yields the outcomes in any order.
    pub fn run<F: Future>(
        self,
        transfer: impl Fn(usize) -> F + Clone,
    ) -> impl Stream<Item = F::Output> {
        let ungrouped = stream::iter(self.ungrouped).map(transfer.clone());
        let groups =
            stream::iter(self.groups).map(move |group| join_all(group.into_iter().map(&transfer)));
        stream::select(
            groups.buffer_unordered(CONCURRENT_GROUPS).flat_map(stream::iter),
            ungrouped.buffer_unordered(self.concurrency.max(1)),
        )
    }
}

#[cfg(test)]
mod tests {
    use bbb_digest::Function;

    use super::*;

    #[test]
    fn groups_small_blobs_in_the_given_order_within_the_limits() {
        let sized = |size_bytes| Digest::from_raw(Function::Sha256, &[7; 32], size_bytes).unwrap();
        let mut digests = vec![sized(1); GROUP_BLOBS + 1];
        digests.extend([sized(MAX_SMALL_BYTES + 1), sized(MAX_SMALL_BYTES)]);
        let transfers = TransferPlan::grouped(&digests, (0..digests.len()).rev().collect(), 3);
        assert_eq!(transfers.ungrouped, [GROUP_BLOBS + 1]);
        assert_eq!(transfers.groups[0][..2], [GROUP_BLOBS + 2, GROUP_BLOBS]);
        assert_eq!(transfers.groups[1], [1, 0]);

        let digests = vec![sized(MAX_SMALL_BYTES); 17];
        let groups = TransferPlan::grouped(&digests, (0..17).collect(), 3).groups;
        assert_eq!(groups.iter().map(Vec::len).collect::<Vec<_>>(), [16, 1]);
    }
}
