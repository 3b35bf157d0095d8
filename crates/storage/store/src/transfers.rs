//! Decides how many inputs or outputs of an action move at once.
//!
//! `--download_concurrency` bounds them. With a bucket index it bounds only the large ones: small blobs share requests,
//! so they move in large groups, and inputs in the order in which the bucket has them.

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

/// How long the index may take to say where inputs are. They may all be on this machine.
const ORDER_TIMEOUT: Duration = Duration::from_secs(1);

/// The positions of blobs, in the order in which to move them.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Transfers {
    groups: Vec<Vec<usize>>,
    single: Vec<usize>,
    concurrency: usize,
}

impl Transfers {
    /// Plans downloads, of which `concurrency` large ones run at once.
    pub async fn of_inputs(
        stores: &Stores,
        instance: &InstanceName,
        digests: Vec<Digest>,
        concurrency: usize,
    ) -> Self {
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
        let order = (0..digests.len()).collect();
        match stores.index() {
            Some(_) => Self::grouped(digests, order, concurrency),
            None => Self { groups: Vec::new(), single: order, concurrency },
        }
    }

    fn grouped(digests: &[Digest], order: Vec<usize>, concurrency: usize) -> Self {
        let mut transfers = Self { concurrency, ..Self::default() };
        let mut group_bytes = 0;
        for at in order {
            let size_bytes = digests[at].size_bytes();
            match transfers.groups.last_mut() {
                _ if size_bytes > MAX_SMALL_BYTES => transfers.single.push(at),
                Some(group)
                    if group.len() < GROUP_BLOBS && group_bytes + size_bytes <= GROUP_BYTES =>
                {
                    group.push(at);
                    group_bytes += size_bytes;
                }
                _ => {
                    transfers.groups.push(vec![at]);
                    group_bytes = size_bytes;
                }
            }
        }
        transfers
    }

    /// Whether all blobs move at once.
    pub fn is_one_step(&self) -> bool {
        self.groups.len() <= 1 && self.single.is_empty()
    }

    /// Runs `transfer` for each position, and yields the outcomes in any order.
    pub fn run<F: Future>(
        self,
        transfer: impl Fn(usize) -> F + Clone,
    ) -> impl Stream<Item = F::Output> {
        let single = stream::iter(self.single).map(transfer.clone());
        let groups =
            stream::iter(self.groups).map(move |group| join_all(group.into_iter().map(&transfer)));
        stream::select(
            groups.buffer_unordered(CONCURRENT_GROUPS).flat_map(stream::iter),
            single.buffer_unordered(self.concurrency.max(1)),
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
        let transfers = Transfers::grouped(&digests, (0..digests.len()).rev().collect(), 3);
        assert_eq!(transfers.single, [GROUP_BLOBS + 1]);
        assert_eq!(transfers.groups[0][..2], [GROUP_BLOBS + 2, GROUP_BLOBS]);
        assert_eq!(transfers.groups[1], [1, 0]);

        let digests = vec![sized(MAX_SMALL_BYTES); 17];
        let groups = Transfers::grouped(&digests, (0..17).collect(), 3).groups;
        assert_eq!(groups.iter().map(Vec::len).collect::<Vec<_>>(), [16, 1]);
    }
}
