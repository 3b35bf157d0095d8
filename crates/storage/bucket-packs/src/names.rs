//! Builds and parses the object keys of format 2, which `docs/internals/packs.md` lists. It also
//! interprets a listing of the folder `state/`, whose keys and times show the newest manifest and
//! which nodes may still write packs. Does no I/O.

use std::collections::BTreeMap;

use object_store::{ObjectMeta, path::Path};

use super::{
    entry::{PackId, SeriesId},
    manifest::PageId,
    times::{MAX_WRITE_DELAY, RENEW_EVERY, SYNC_TTL},
};

/// Orders the attempts to replace the manifest (see `commit.rs`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ballot {
    pub(super) counter: u64,
    pub(super) random: u64,
}

/// An object in the folder `state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StateObject {
    /// Reserves a ballot for a node that is about to write a manifest.
    Claim(Ballot),
    Manifest(Ballot),
    /// Registers a series. It holds the number of its packs at the last renewal.
    Series(SeriesId),
    /// The two steps by which others stop reading a series; see `dormant.rs`.
    Suspect(SeriesId),
    Dormant(SeriesId),
    /// Says that no further pack of a series will be acknowledged. It holds the number of its
    /// packs.
    Ended(SeriesId),
    /// A notice of retired packs.
    Retired(u64),
}

/// Builds and parses the keys below one prefix.
#[derive(Clone, Debug)]
pub(super) struct ObjectNames {
    root: Path,
}

impl ObjectNames {
    pub(super) fn new(prefix: &Path) -> Self {
        Self { root: prefix.clone().join("v2") }
    }

    /// `packs`, `index`, `state`, `upkeep` or `absent`.
    pub(super) fn folder(&self, name: &str) -> Path {
        self.root.clone().join(name)
    }

    /// The change marker, which is rewritten after each change in `state/`. Reading it is cheaper
    /// than a listing.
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

    pub(super) fn state(&self, object: StateObject) -> Path {
        let ballot = |Ballot { counter, random }| format!("{counter:016x}-{random:016x}");
        self.folder("state").join(match object {
            StateObject::Claim(claim) => format!("claim-{}", ballot(claim)),
            StateObject::Manifest(claim) => format!("manifest-{}", ballot(claim)),
            StateObject::Series(series) => format!("series-{series:016x}"),
            StateObject::Suspect(series) => format!("suspect-{series:016x}"),
            StateObject::Dormant(series) => format!("dormant-{series:016x}"),
            StateObject::Ended(series) => format!("ended-{series:016x}"),
            StateObject::Retired(id) => format!("retired-{id:016x}"),
        })
    }

    /// The parsers return `None` for keys of other programs, which are never deleted.
    pub(super) fn parse_pack(&self, key: &Path) -> Option<PackId> {
        let (series, number) = parse_hex_pair(key.filename()?)?;
        Some(PackId { series, number: number.try_into().ok()? }).filter(|id| self.pack(*id) == *key)
    }

    pub(super) fn parse_page(&self, key: &Path) -> Option<PageId> {
        let (run, number) = parse_hex_pair(key.filename()?)?;
        Some(PageId { run, number: number.try_into().ok()? }).filter(|id| self.page(*id) == *key)
    }

    fn parse_state(&self, key: &Path) -> Option<StateObject> {
        let (kind, rest) = key.filename()?.split_once('-')?;
        let ballot = || parse_hex_pair(rest).map(|(counter, random)| Ballot { counter, random });
        let id = || u64::from_str_radix(rest, 16).ok();
        let object = match kind {
            "claim" => StateObject::Claim(ballot()?),
            "manifest" => StateObject::Manifest(ballot()?),
            "series" => StateObject::Series(id()?),
            "suspect" => StateObject::Suspect(id()?),
            "dormant" => StateObject::Dormant(id()?),
            "ended" => StateObject::Ended(id()?),
            "retired" => StateObject::Retired(id()?),
            _ => return None,
        };
        (self.state(object) == *key).then_some(object)
    }
}

fn parse_hex_pair(text: &str) -> Option<(u64, u64)> {
    let (first, second) = text.split_once('-')?;
    u64::from_str_radix(first, 16).ok().zip(u64::from_str_radix(second, 16).ok())
}

/// Whether a series can grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SeriesStatus {
    Open,
    /// Its writer seems dead, so lookups have stopped polling it. A live writer must rewrite the
    /// change marker before it acknowledges a pack.
    Dormant,
    /// Its writer acknowledges no further pack, but a write that it gave up may still arrive.
    Ended,
    /// Its registration has run out or is lost, so it can be closed.
    Lapsed,
}

/// The object that has a writer's latest count of its packs, and when it was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CountObject {
    pub(super) object: StateObject,
    written: u32,
}

/// The registration and markers of one series in `state/`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Registration {
    renewed: u32,
    marked: SeriesStatus,
    is_suspect: bool,
    pub(super) count: CountObject,
}

impl Registration {
    /// The series' status at the server time `now`. The writer (`is_own`) of a suspect series has
    /// to act as if it were dormant already.
    pub(super) fn status(&self, now: u32, is_own: bool) -> SeriesStatus {
        if u64::from(self.renewed) + (SYNC_TTL + MAX_WRITE_DELAY).as_secs() < now.into() {
            SeriesStatus::Lapsed
        } else if self.is_suspect && is_own {
            self.marked.max(SeriesStatus::Dormant)
        } else {
            self.marked
        }
    }
}

/// The contents of the folder `state`.
#[derive(Debug, Default)]
pub(super) struct StateListing {
    pub(super) objects: Vec<StateObject>,
    pub(super) series: BTreeMap<SeriesId, Registration>,
    /// The time of the newest object.
    pub(super) newest: u32,
}

impl StateListing {
    pub(super) fn new(names: &ObjectNames, listed: &[ObjectMeta]) -> Self {
        let parse = |meta: &ObjectMeta| {
            Some((names.parse_state(&meta.location)?, meta.last_modified.timestamp() as u32))
        };
        let dated: Vec<_> = listed.iter().filter_map(parse).collect();
        let newest = dated.iter().map(|(_, written)| *written).max().unwrap_or(0);
        let mut series = BTreeMap::new();
        for &(object, renewed) in &dated {
            if let StateObject::Series(id) = object {
                let count = CountObject { object, written: renewed };
                series.insert(
                    id,
                    Registration { renewed, marked: SeriesStatus::Open, is_suspect: false, count },
                );
            }
        }
        for &(object, written) in &dated {
            match object {
                StateObject::Suspect(id) => series.entry(id).and_modify(|it| it.is_suspect = true),
                StateObject::Dormant(id) => series
                    .entry(id)
                    .and_modify(|it| it.marked = it.marked.max(SeriesStatus::Dormant)),
                StateObject::Ended(id) => series.entry(id).and_modify(|it| {
                    it.marked = SeriesStatus::Ended;
                    it.count = CountObject { object, written };
                }),
                _ => continue,
            };
        }
        Self { objects: dated.into_iter().map(|(object, _)| object).collect(), series, newest }
    }

    /// A lower bound of the server's time. The newest object gives one, unless the server's clock
    /// was ahead when it was written. So the reader's `own` registration limits it, or else the
    /// reader's `estimate`.
    pub(super) fn now(&self, own: Option<SeriesId>, estimate: u32) -> u32 {
        let own = own.and_then(|id| self.series.get(&id));
        self.newest.min(own.map_or(estimate, |own| own.renewed + RENEW_EVERY.as_secs() as u32))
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
