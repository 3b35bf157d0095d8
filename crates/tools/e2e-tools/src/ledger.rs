//! A durability checker: records the writes that a node acknowledged and verifies them later.
//!
//! [`write()`] stores seeded blobs and action results. It appends a ledger line for each one that
//! the node acknowledged or reported as present. [`verify()`] reads every entry back from any node
//! and compares the bytes. Ledger lines are `blob SEED STEP INDEX`, `sized SEED STEP BYTES` and
//! `result SEED STEP`. A *step* is some blobs and perhaps a result, generated from the seed and the
//! step's number.

mod client;
mod data;

use std::{
    collections::BTreeSet,
    fs::OpenOptions,
    io::Write as _,
    path::{Path, PathBuf},
    str::FromStr,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail};
use bbb_digest::{Digest, Function};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use client::{Client, ReadMode};
use data::Step;

const MAX_FAILURES_PRINTED: usize = 20;
/// How many digests one FindMissingBlobs asks for.
const FIND_MISSING_BATCH: usize = 1000;
/// The first wait before a call is repeated; each further one is twice as long.
const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
/// The largest blob that is read with BatchReadBlobs.
const MAX_BATCH_READ_BYTES: u64 = 64 << 10;

/// The node, ledger file and retry settings.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// A node, as grpc://127.0.0.1:1234.
    #[arg(long)]
    pub server: String,
    /// The instance name.
    #[arg(long, default_value = "")]
    pub instance: String,
    /// The ledger file.
    #[arg(long)]
    pub ledger: PathBuf,
    /// Concurrent calls.
    #[arg(long, default_value_t = 8)]
    pub concurrency: usize,
    /// Retries of a call that fails with UNAVAILABLE, and of a write for which the node lacks
    /// memory.
    #[arg(long, default_value_t = 0)]
    pub retries: u32,
    /// Varies the results: each edition gives the same actions different results.
    #[arg(long, default_value_t = 0)]
    pub edition: u32,
}

/// How much to store.
#[derive(clap::Args, Clone, Debug)]
pub struct WriteLimits {
    /// The seed for the generated data.
    #[arg(long)]
    pub seed: u64,
    /// Steps to take; each stores some blobs, some a result too.
    #[arg(long, default_value_t = u64::MAX)]
    pub steps: u64,
    /// Each step stores one blob of this size instead.
    #[arg(long = "blob_bytes")]
    pub blob_bytes: Option<usize>,
    /// Start no new step after this many seconds.
    #[arg(long, default_value_t = 3600)]
    pub seconds: u64,
    /// Start no new step after a failed call, as when the node is killed. Running steps finish.
    #[arg(long = "until_failure")]
    pub until_failure: bool,
}

/// A line of a ledger.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct LedgerEntry {
    seed: u64,
    step: u64,
    part: StepPart,
}

/// The part of a step that was acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum StepPart {
    /// The step's blob at this index.
    Blob(usize),
    /// The single blob of a step with this fixed size.
    Sized(usize),
    /// The step's action result.
    Result,
}

impl LedgerEntry {
    fn step(&self) -> Step {
        match self.part {
            StepPart::Sized(bytes) => Step::of_size(self.seed, self.step, bytes),
            StepPart::Blob(_) | StepPart::Result => Step::of(self.seed, self.step),
        }
    }

    /// The blob's index within its step, or `None` for a result.
    const fn index(&self) -> Option<usize> {
        match self.part {
            StepPart::Blob(index) => Some(index),
            StepPart::Sized(_) => Some(0),
            StepPart::Result => None,
        }
    }
}

impl FromStr for LedgerEntry {
    type Err = anyhow::Error;

    fn from_str(line: &str) -> anyhow::Result<Self> {
        let words: Vec<_> = line.split(' ').collect();
        let (seed, step, part) = match *words {
            ["blob", seed, step, index] => (seed, step, StepPart::Blob(index.parse()?)),
            ["sized", seed, step, bytes] => (seed, step, StepPart::Sized(bytes.parse()?)),
            ["result", seed, step] => (seed, step, StepPart::Result),
            _ => bail!("invalid ledger line '{line}'"),
        };
        Ok(Self { seed: seed.parse()?, step: step.parse()?, part })
    }
}

impl std::fmt::Display for LedgerEntry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let seed = self.seed;
        let step = self.step;
        match self.part {
            StepPart::Blob(index) => write!(f, "blob {seed} {step} {index}"),
            StepPart::Sized(bytes) => write!(f, "sized {seed} {step} {bytes}"),
            StepPart::Result => write!(f, "result {seed} {step}"),
        }
    }
}

/// The totals of a run, printed as one line of `name=value` pairs.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Totals {
    /// Blobs acknowledged or found whole.
    pub blobs: u64,
    /// Results acknowledged or found.
    pub results: u64,
    /// Calls that failed, or that were answered wrongly.
    pub failures: u64,
}

impl std::fmt::Display for Totals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "blobs={} results={} failures={}", self.blobs, self.results, self.failures)
    }
}

/// Stores generated data and records the acknowledged writes.
///
/// # Errors
/// If the ledger cannot be written. Failed calls are only counted.
pub async fn write(options: &Options, limits: &WriteLimits) -> anyhow::Result<Totals> {
    let client = Client::new(&options.server, &options.instance)?;
    let file = OpenOptions::new().create(true).append(true).open(&options.ledger);
    let file =
        Mutex::new(file.with_context(|| format!("cannot open {}", options.ledger.display()))?);
    let record = |entry: LedgerEntry| {
        let mut file = file.lock().unwrap_or_else(PoisonError::into_inner);
        writeln!(file, "{entry}")
    };
    let end = Instant::now() + Duration::from_secs(limits.seconds);
    let writer =
        Writer { client: &client, retries: options.retries, edition: options.edition, limits };
    let failed = AtomicBool::new(false);
    let more = |_: &u64| {
        let should_stop = limits.until_failure && failed.load(Ordering::Relaxed);
        std::future::ready(!should_stop && Instant::now() < end)
    };
    let steps = stream::iter(0..limits.steps).take_while(more);
    let mut steps = steps.map(|step| writer.run_step(step)).buffer_unordered(options.concurrency);
    let mut totals = Totals::default();
    while let Some(outcome) = steps.next().await {
        for entry in outcome.acknowledged {
            record(entry)?;
            if entry.index().is_some() { totals.blobs += 1 } else { totals.results += 1 }
        }
        if let Some(status) = outcome.failure {
            report_failure(&mut totals, &format!("step {}: {}", outcome.number, describe(&status)));
            failed.store(true, Ordering::Relaxed);
        }
    }
    Ok(totals)
}

struct StepOutcome {
    number: u64,
    acknowledged: Vec<LedgerEntry>,
    failure: Option<Status>,
}

struct Writer<'a> {
    client: &'a Client,
    retries: u32,
    edition: u32,
    limits: &'a WriteLimits,
}

impl Writer<'_> {
    async fn run_step(&self, number: u64) -> StepOutcome {
        let mut outcome = StepOutcome { number, acknowledged: Vec::new(), failure: None };
        let mut backoff = INITIAL_BACKOFF;
        for left in (0..=self.retries).rev() {
            outcome.failure = self.attempt(&mut outcome).await.err();
            let again = outcome.failure.as_ref().is_some_and(|status| match status.code() {
                // A lack of memory is temporary. A full disk is not.
                Code::ResourceExhausted => {
                    status.get_details_quota_failure().is_some_and(|quota| {
                        quota.violations.iter().any(|violation| violation.subject == "memory")
                    })
                }
                code => code == Code::Unavailable,
            });
            if !again || left == 0 {
                break;
            }
            tokio::time::sleep(backoff).await;
            backoff *= 2;
        }
        outcome
    }

    /// Uploads the step's missing blobs, as a build would, and then its result.
    async fn attempt(&self, outcome: &mut StepOutcome) -> Result<(), Status> {
        let WriteLimits { seed, blob_bytes, .. } = *self.limits;
        let number = outcome.number;
        let entry = |index| LedgerEntry {
            seed,
            step: number,
            part: blob_bytes.map_or(StepPart::Blob(index), StepPart::Sized),
        };
        let step = entry(0).step();
        let all: Vec<_> = (0..step.blobs()).map(|index| content(&step, index)).collect();
        let digests: Vec<_> = all.iter().map(|(digest, _)| *digest).collect();
        let missing = self.client.missing(&digests).await?;
        let (wanted, present): (Vec<_>, Vec<_>) = (0..all.len())
            .partition(|index| missing.iter().any(|hash| hash == digests[*index].hex().as_str()));
        outcome.acknowledged.extend(present.into_iter().map(entry));
        if !wanted.is_empty() {
            let blobs: Vec<_> = wanted.iter().map(|index| all[*index].clone()).collect();
            let stored = self.client.store(step.upload_mode, &blobs).await?;
            let mut refused = Ok(());
            for (index, stored) in wanted.into_iter().zip(stored) {
                match stored {
                    Ok(()) => outcome.acknowledged.push(entry(index)),
                    Err(status) => refused = Err(status),
                }
            }
            refused?;
        }
        if step.has_result {
            self.client.put_result(&step.action(), step.result(self.edition)).await?;
            outcome.acknowledged.push(LedgerEntry { seed, step: number, part: StepPart::Result });
        }
        Ok(())
    }
}

fn content(step: &Step, index: usize) -> (Digest, Bytes) {
    let data = step.blob(index);
    (Digest::of(Function::Sha256, &data), data)
}

/// Reads every ledger entry back from a node.
///
/// # Errors
/// If the ledger cannot be read. Missing or wrong entries are counted and printed to stderr.
pub async fn verify(options: &Options) -> anyhow::Result<Totals> {
    let client = Client::new(&options.server, &options.instance)?;
    let entries = read(&options.ledger)?;
    let mut totals = Totals::default();
    let blobs: Vec<_> = entries.iter().filter(|entry| entry.index().is_some()).copied().collect();
    for some in blobs.chunks(FIND_MISSING_BATCH) {
        let digests: Vec<_> = some.iter().map(digest_of).collect();
        match with_retries(options.retries, || client.missing(&digests)).await {
            Ok(missing) => {
                for hash in missing {
                    report_failure(
                        &mut totals,
                        &format!("FindMissingBlobs says that {hash} is missing"),
                    );
                }
            }
            Err(status) => {
                report_failure(&mut totals, &format!("FindMissingBlobs: {}", describe(&status)));
            }
        }
    }
    let verified = entries.iter().map(|entry| verify_entry(&client, *entry, options));
    let mut verified = stream::iter(verified).buffer_unordered(options.concurrency);
    while let Some((entry, verified)) = verified.next().await {
        match verified {
            Ok(()) if entry.index().is_some() => totals.blobs += 1,
            Ok(()) => totals.results += 1,
            Err(why) => report_failure(&mut totals, &format!("{entry}: {why}")),
        }
    }
    Ok(totals)
}

/// Checks the keys in the tables of a bucket's packs, one per line in hexadecimal: each ledger
/// result among them must have all its blobs. The totals count the ledger's entries that are
/// listed.
///
/// # Errors
/// If a file cannot be read. Missing blobs are counted and printed to stderr.
pub fn audit(ledger: &Path, keys: &Path) -> anyhow::Result<Totals> {
    let text = std::fs::read_to_string(keys);
    let text = text.with_context(|| format!("cannot read {}", keys.display()))?;
    Ok(audit_keys(&read(ledger)?, &text))
}

fn audit_keys(entries: &BTreeSet<LedgerEntry>, keys: &str) -> Totals {
    let listed: BTreeSet<_> = keys.lines().collect();
    let has_blob = |digest: Digest| listed.contains(&*index_key(b'b', 0, &digest));
    let has_result = |name: Digest| listed.contains(&*index_key(b'r', name.size_bytes(), &name));
    let mut totals = Totals::default();
    for entry in entries {
        let step = entry.step();
        if entry.part != StepPart::Result {
            totals.blobs += u64::from(has_blob(digest_of(entry)));
        } else if has_result(step.action()) {
            totals.results += 1;
            for index in (0..step.blobs()).filter(|index| !has_blob(content(&step, *index).0)) {
                report_failure(
                    &mut totals,
                    &format!("{entry} is in the bucket without its blob {index}"),
                );
            }
        }
    }
    totals
}

/// The key that bucket format 2 gives a digest in the instance without a name.
fn index_key(kind: u8, size_bytes: u64, digest: &Digest) -> String {
    let mut input = vec![kind];
    input.extend(size_bytes.to_le_bytes());
    for part in [digest.function().name().as_bytes(), digest.hash(), b"!"] {
        input.extend((part.len() as u16).to_le_bytes());
        input.extend(part);
    }
    Digest::of(Function::Blake3, &input).hex().as_str()[..32].to_owned()
}

fn read(ledger: &Path) -> anyhow::Result<BTreeSet<LedgerEntry>> {
    let text = std::fs::read_to_string(ledger);
    let text = text.with_context(|| format!("cannot read {}", ledger.display()))?;
    text.lines().map(str::parse).collect()
}

fn digest_of(entry: &LedgerEntry) -> Digest {
    content(&entry.step(), entry.index().unwrap_or(0)).0
}

async fn verify_entry(
    client: &Client,
    entry: LedgerEntry,
    options: &Options,
) -> (LedgerEntry, Result<(), String>) {
    let step = entry.step();
    let Options { retries, edition, .. } = *options;
    let verified = match entry.index() {
        Some(index) => verify_blob(client, &step, entry, index, retries).await,
        None => {
            let action = step.action();
            match with_retries(retries, || client.result(&action)).await {
                Ok(result) if result.output_files == step.result(edition).output_files => Ok(()),
                Ok(_) => Err("the result differs".to_owned()),
                Err(status) => Err(describe(&status)),
            }
        }
    };
    (entry, verified)
}

async fn verify_blob(
    client: &Client,
    step: &Step,
    entry: LedgerEntry,
    index: usize,
    retries: u32,
) -> Result<(), String> {
    let (digest, want) = content(step, index);
    let size = digest.size_bytes();
    // Steps take turns among the read modes. The last third is read before the whole, while the
    // blob may still be uncached.
    let read_modes = match entry.step % 3 {
        0 if size <= MAX_BATCH_READ_BYTES => vec![ReadMode::Batch],
        0 | 1 => vec![ReadMode::From(size / 3 * 2), ReadMode::From(0)],
        _ => vec![ReadMode::Frames],
    };
    for read_mode in read_modes {
        let got = with_retries(retries, || client.read(&digest, read_mode)).await;
        let got =
            got.map_err(|status| format!("{read_mode:?} of {size} bytes: {}", describe(&status)))?;
        let begin = if let ReadMode::From(offset) = read_mode { offset as usize } else { 0 };
        if got != want[begin..] {
            return Err(format!(
                "WRONG BYTES: {read_mode:?} of {size} bytes gave {} bytes",
                got.len()
            ));
        }
    }
    Ok(())
}

/// Retries a call with backoff while it fails with UNAVAILABLE.
async fn with_retries<T>(
    retries: u32,
    call: impl AsyncFn() -> Result<T, Status>,
) -> Result<T, Status> {
    let mut backoff = INITIAL_BACKOFF;
    for _ in 0..retries {
        match call().await {
            Err(status) if status.code() == Code::Unavailable => tokio::time::sleep(backoff).await,
            done => return done,
        }
        backoff *= 2;
    }
    call().await
}

fn report_failure(totals: &mut Totals, message: &str) {
    if totals.failures < MAX_FAILURES_PRINTED as u64 {
        // A closed stderr must not end the run.
        let _unread = writeln!(std::io::stderr(), "{message}");
    }
    totals.failures += 1;
}

fn describe(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_fails_for_a_result_without_its_blob() {
        let (number, step) = (0..)
            .map(|number| (number, Step::of(7, number)))
            .find(|(_, step)| step.blobs() > 1)
            .unwrap();
        let action = step.action();
        let mut keys = vec![index_key(b'r', action.size_bytes(), &action)];
        keys.extend((0..step.blobs()).map(|index| index_key(b'b', 0, &content(&step, index).0)));
        let entries =
            BTreeSet::from([StepPart::Blob(0), StepPart::Result].map(|part| LedgerEntry {
                seed: 7,
                step: number,
                part,
            }));
        let totals = |keys: &[String]| audit_keys(&entries, &keys.join("\n")).to_string();
        assert_eq!(totals(&keys), "blobs=1 results=1 failures=0");
        assert_eq!(totals(&keys[..keys.len() - 1]), "blobs=1 results=1 failures=1");
        assert_eq!(totals(&keys[2..]), "blobs=0 results=0 failures=0");
    }

    #[test]
    fn entries_round_trip() {
        for line in ["blob 7 12 3", "sized 7 12 300", "result 7 12"] {
            assert_eq!(line.parse::<LedgerEntry>().unwrap().to_string(), line);
        }
        assert!("blob 7 12".parse::<LedgerEntry>().is_err());
        assert!("result 7 12 3 4".parse::<LedgerEntry>().is_err());
    }
}
