//! The keys of format 2's objects. `docs/internals/packs.md` lists them. Pure.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use object_store::{ObjectMeta, path::Path};

use super::{
    entry::{Key, PackId, SeriesId},
    manifest::PageId,
};

/// How long a series may grow after its writer began to register it or to renew the registration.
pub(super) const REGISTRATION_TTL: Duration = Duration::from_secs(5 * 60);

/// How long after a node has given up a write the bucket may still execute it.
pub(super) const MAX_WRITE_DELAY: Duration = Duration::from_secs(2 * 60);

/// The age at which others take a registration as lapsed.
const LAPSED_AFTER: Duration = REGISTRATION_TTL.saturating_add(MAX_WRITE_DELAY);

/// Orders the attempts to replace the manifest (see `commit.rs`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ballot {
    pub(super) counter: u64,
    pub(super) random: u64,
}

/// An object in the folder `state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StateObject {
    Claim(Ballot),
    Manifest(Ballot),
    /// Registers a series. It holds the number of its packs at the last renewal.
    Series(SeriesId),
    /// The two steps by which others stop reading a series; see `dormant.rs`.
    Suspect(SeriesId),
    Dormant(SeriesId),
    /// Says that no further pack of a series will be acknowledged.
    Ended(SeriesId),
}

/// Builds and parses the keys below one prefix.
#[derive(Clone, Debug)]
pub(super) struct Names {
    root: Path,
}

impl Names {
    pub(super) fn new(prefix: &Path) -> Self {
        Self { root: prefix.clone().join("v2") }
    }

    /// `packs`, `index`, `state` or `absent`.
    pub(super) fn folder(&self, name: &str) -> Path {
        self.root.clone().join(name)
    }

    /// The object that is rewritten after each change in the folder `state`. Reading it is cheaper than a listing.
    pub(super) fn changed(&self) -> Path {
        self.folder("changed")
    }

    /// The low bits of the number come first, which spreads a series over 256 prefixes.
    pub(super) fn pack(&self, PackId { series, number }: PackId) -> Path {
        let shard = (series ^ u64::from(number)) as u8;
        self.folder("packs")
            .join(format!("{shard:02x}"))
            .join(format!("{series:016x}-{number:08x}"))
    }

    pub(super) fn page(&self, PageId { run, number }: PageId) -> Path {
        self.folder("index").join(format!("{run:016x}-{number:08x}"))
    }

    /// The object by which one of several calls wins the right to create a record that had `version`.
    pub(super) fn creation(&self, key: Key, version: u64) -> Path {
        self.folder("absent").join(format!("{:032x}-{version:016x}", u128::from_be_bytes(key.0)))
    }

    pub(super) fn state(&self, object: StateObject) -> Path {
        let ballot = |Ballot { counter, random }| format!("{counter:016x}-{random:016x}");
        self.folder("state").join(match object {
            StateObject::Claim(claim) => format!("claim-{}", ballot(claim)),
            StateObject::Manifest(claim) => format!("manifest-{}", ballot(claim)),
            StateObject::Series(series) => format!("series-{series:016x}"),
            StateObject::Suspect(series) => format!("suspect-{series:016x}"),
            StateObject::Dormant(series) => format!("dormant-{series:016x}"),
            StateObject::Ended(series) => format!("ended-{series:016x}"),
        })
    }

    /// The parsers return `None` for keys of other programs, which are never deleted.
    pub(super) fn parse_pack(&self, key: &Path) -> Option<PackId> {
        let (series, number) = two_numbers(key.filename()?)?;
        Some(PackId { series, number: number.try_into().ok()? }).filter(|id| self.pack(*id) == *key)
    }

    pub(super) fn parse_page(&self, key: &Path) -> Option<PageId> {
        let (run, number) = two_numbers(key.filename()?)?;
        Some(PageId { run, number: number.try_into().ok()? }).filter(|id| self.page(*id) == *key)
    }

    fn parse_state(&self, key: &Path) -> Option<StateObject> {
        let (kind, rest) = key.filename()?.split_once('-')?;
        let ballot = || two_numbers(rest).map(|(counter, random)| Ballot { counter, random });
        let series = || u64::from_str_radix(rest, 16).ok();
        let object = match kind {
            "claim" => StateObject::Claim(ballot()?),
            "manifest" => StateObject::Manifest(ballot()?),
            "series" => StateObject::Series(series()?),
            "suspect" => StateObject::Suspect(series()?),
            "dormant" => StateObject::Dormant(series()?),
            "ended" => StateObject::Ended(series()?),
            _ => return None,
        };
        (self.state(object) == *key).then_some(object)
    }
}

fn two_numbers(text: &str) -> Option<(u64, u64)> {
    let (first, second) = text.split_once('-')?;
    u64::from_str_radix(first, 16).ok().zip(u64::from_str_radix(second, 16).ok())
}

/// Whether a series can grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    Open,
    /// It is about to become dormant.
    Suspect,
    /// Its writer acknowledges a pack only after a change of the state.
    Dormant,
    /// Its writer acknowledges no further pack, but a write that it gave up may still arrive.
    Ended,
    /// Its registration has run out, so it can be closed.
    Lapsed,
}

/// The contents of the folder `state`.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) objects: Vec<StateObject>,
    pub(super) series: BTreeMap<SeriesId, Standing>,
}

impl Listing {
    pub(super) fn new(names: &Names, listed: &[ObjectMeta]) -> Self {
        let parse = |meta: &ObjectMeta| {
            Some((names.parse_state(&meta.location)?, SystemTime::from(meta.last_modified)))
        };
        let dated: Vec<_> = listed.iter().filter_map(parse).collect();
        // No local clock is involved: the newest object gives a lower bound of the server's time.
        let now = dated.iter().map(|(_, written)| *written).max().unwrap_or(SystemTime::UNIX_EPOCH);
        let mut series = BTreeMap::new();
        for (object, written) in &dated {
            if let StateObject::Series(id) = object {
                let has_lapsed = *written + LAPSED_AFTER < now;
                series.insert(*id, if has_lapsed { Standing::Lapsed } else { Standing::Open });
            }
        }
        for (object, _) in &dated {
            let (id, standing) = match object {
                StateObject::Suspect(id) => (id, Standing::Suspect),
                StateObject::Dormant(id) => (id, Standing::Dormant),
                StateObject::Ended(id) => (id, Standing::Ended),
                StateObject::Claim(_) | StateObject::Manifest(_) | StateObject::Series(_) => {
                    continue;
                }
            };
            series.entry(*id).and_modify(|it| *it = standing.max(*it));
        }
        Self { objects: dated.into_iter().map(|(object, _)| object).collect(), series }
    }

    pub(super) fn newest_manifest(&self) -> Option<Ballot> {
        let ballots = self.objects.iter().filter_map(|object| match object {
            StateObject::Manifest(ballot) => Some(*ballot),
            _ => None,
        });
        ballots.max()
    }

    /// The highest ballot of any claim or manifest.
    pub(super) fn highest_ballot(&self) -> Ballot {
        let ballots = self.objects.iter().filter_map(|object| match object {
            StateObject::Claim(ballot) | StateObject::Manifest(ballot) => Some(*ballot),
            _ => None,
        });
        ballots.max().unwrap_or_default()
    }
}
