//! Sums up the blobs that each invocation reads, writes and checks for existence, as rows of
//! `transfers`. The CAS and ByteStream services count through a [`TransferMeter`], and the
//! tracker's task records the sums once the invocation pauses, or after a minute.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Instant;

use bbb_reapi::RequestMetadata;
use bbb_rows::{Peer, Recorder, TransferRow};
use bbb_sync::lock;
use bbb_telemetry::Client;

use crate::anonymous::AnonymousInvocations;
use crate::shape::hash;

/// The most invocations with open sums. The traffic of further ones is recorded without invocation
/// and instance.
const MAX_INVOCATIONS: usize = 4096;
/// The sums of an invocation that never pauses are recorded after this many ticks of one second.
const MAX_TICKS: u32 = 60;

/// What a client did with blobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// It downloaded them.
    Read,
    /// It uploaded them.
    Write,
    /// It checked their existence, and they were stored.
    Present,
    /// It checked their existence, and they were missing.
    Missing,
}

/// The column `op` for each [`Transfer`].
const OPS: [&str; 4] = ["read", "write", "present", "missing"];

/// Counts the blobs of one call, under its invocation id. It holds `None` if the tracker is off.
pub struct TransferMeter<'a>(pub(crate) Option<(&'a Transfers, MeteredInvocation<'a>)>);

pub(crate) enum MeteredInvocation<'a> {
    /// The invocation id that the client sent.
    Named(String),
    /// A call of the compiler wrapper recc, for which the node makes up an invocation id. The id
    /// depends on the instance, which is not known when a call begins.
    Recc(&'a AnonymousInvocations, Box<(RequestMetadata, Client)>),
}

impl MeteredInvocation<'_> {
    fn id(&self, instance: &str) -> Cow<'_, str> {
        match self {
            Self::Named(id) => id.into(),
            Self::Recc(invocations, request) => {
                let (metadata, client) = &**request;
                let mut metadata = metadata.clone();
                invocations.complete(instance, &mut metadata, client, Instant::now());
                metadata.invocation.into()
            }
        }
    }
}

impl TransferMeter<'_> {
    /// Counts `blobs` with a total uncompressed size of `bytes`.
    pub fn count(&self, instance: &str, transfer: Transfer, blobs: usize, bytes: u64) {
        let Some((transfers, invocation)) = self.0.as_ref().filter(|_| blobs > 0) else { return };
        let invocation = invocation.id(instance);
        let mut state = lock(&transfers.0);
        let TransferState { open, totals } = &mut *state;
        let mut names = (instance, &*invocation);
        if open.len() >= MAX_INVOCATIONS && !open.contains_key(&hash(names)) {
            names = ("", "");
        }
        let (instance, invocation) = names;
        let sums = open.entry(hash(names)).or_insert_with(|| TransferSums {
            instance: instance.to_owned(),
            invocation: invocation.to_owned(),
            ..TransferSums::default()
        });
        sums.is_active = true;
        for by_transfer in [&mut sums.by_transfer, totals] {
            let (all_blobs, all_bytes) = &mut by_transfer[transfer as usize];
            *all_blobs += blobs as u64;
            *all_bytes = all_bytes.saturating_add(bytes);
        }
    }
}

#[derive(Default)]
pub(crate) struct Transfers(Mutex<TransferState>);

#[derive(Default)]
struct TransferState {
    /// The sums that are not recorded yet, by the hash of instance and invocation.
    open: HashMap<u64, TransferSums>,
    /// Blobs and bytes since the start, indexed by `Transfer`.
    totals: [(u64, u64); OPS.len()],
}

#[derive(Default)]
struct TransferSums {
    instance: String,
    invocation: String,
    /// Blobs and bytes, indexed by `Transfer`.
    by_transfer: [(u64, u64); OPS.len()],
    ticks: u32,
    /// Whether the sums have grown since the last tick.
    is_active: bool,
}

impl Transfers {
    /// The blobs and bytes since the start.
    pub(crate) fn total(&self, transfer: Transfer) -> (u64, u64) {
        lock(&self.0).totals[transfer as usize]
    }

    /// Records the sums that are old or have not grown since the last tick; with `is_last`, all of
    /// them.
    pub(crate) fn tick(&self, recorder: &Recorder, is_last: bool) {
        let is_due = |_: &u64, sums: &mut TransferSums| {
            sums.ticks += 1;
            !std::mem::take(&mut sums.is_active) || sums.ticks >= MAX_TICKS || is_last
        };
        let due: Vec<_> = lock(&self.0).open.extract_if(is_due).collect();
        for (_, sums) in due {
            for (op, (requests, bytes)) in
                OPS.into_iter().zip(sums.by_transfer).filter(|(_, (blobs, _))| *blobs > 0)
            {
                recorder.record(TransferRow {
                    instance: sums.instance.clone(),
                    invocation: sums.invocation.clone(),
                    peer: Peer::Client,
                    op: op.to_owned(),
                    requests,
                    bytes,
                    ..TransferRow::default()
                });
            }
        }
    }
}
