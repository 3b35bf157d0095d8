//! Packs the bars of a Gantt chart into lanes (rows without overlaps), and encodes them for the
//! browser's `timeline.js`.
//!
//! The encoding is private to the web UI. Numbers are little-endian, and bars are ordered by lane,
//! then by start:
//!
//! | part | type |
//! |---|---|
//! | the number of bars | `u32` |
//! | starts, then durations, in units of `unit_us` | a column of `u32` each |
//! | lanes | a column of `u16` |
//! | colours; the highest bit marks the critical path | a column of `u8` |
//! | `unit_us`, `groups`, and each bar's name and hash | JSON |

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;

use super::palette::ON_PATH_BIT;

const MAX_LANES: usize = u16::MAX as usize;

/// One bar. Times are microseconds since the start of the build.
pub(super) struct Bar {
    pub(super) start_us: i64,
    pub(super) duration_us: u64,
    /// A number from `palette`, possibly with [`ON_PATH_BIT`].
    pub(super) colour: u8,
    pub(super) name: String,
    /// The start of the action's hash; empty for other bars.
    pub(super) hash: String,
}

/// Neighbouring lanes under one name.
#[derive(Serialize)]
struct Group {
    name: String,
    role: GroupRole,
    lanes: usize,
}

/// What a group shows. `timeline.js` chooses the height of the lanes by it.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum GroupRole {
    Phases,
    /// The critical path.
    Path,
    Worker,
    /// One of Bazel's threads.
    Thread,
}

/// The groups from top to bottom, and their lanes in the same order.
#[derive(Default)]
pub(super) struct Chart {
    groups: Vec<Group>,
    lanes: Vec<Vec<Bar>>,
    /// The bars beyond the last lane.
    pub(super) omitted_bars: u64,
}

/// The JSON that follows the binary columns.
#[derive(Serialize)]
struct Trailer<'a> {
    unit_us: u64,
    groups: &'a [Group],
    names: Vec<&'a str>,
    hashes: Vec<&'a str>,
}

impl Bar {
    fn end_us(&self) -> i64 {
        self.start_us.saturating_add_unsigned(self.duration_us)
    }
}

impl Chart {
    /// Adds a group unless it is empty, and returns the number of lanes that it needs.
    pub(super) fn add_group(&mut self, name: &str, role: GroupRole, bars: Vec<Bar>) -> usize {
        let mut lanes = pack_into_lanes(bars);
        let needed = lanes.len();
        let excess = lanes.drain(needed.min(MAX_LANES - self.lanes.len())..);
        self.omitted_bars += excess.flatten().count() as u64;
        if !lanes.is_empty() {
            self.groups.push(Group { name: name.to_owned(), role, lanes: lanes.len() });
            self.lanes.append(&mut lanes);
        }
        needed
    }

    pub(super) fn bar_count(&self) -> usize {
        self.lanes.iter().map(Vec::len).sum()
    }

    /// For each colour, whether a bar has it.
    pub(super) fn used_colours(&self) -> [bool; ON_PATH_BIT as usize] {
        let mut is_used = [false; ON_PATH_BIT as usize];
        self.bars().for_each(|bar| is_used[usize::from(bar.colour & !ON_PATH_BIT)] = true);
        is_used
    }

    /// The encoding, compressed with gzip. Time before the start of the build is cut off.
    pub(super) fn encode(&self) -> std::io::Result<Vec<u8>> {
        let end_us = self.bars().map(Bar::end_us).fold(0, i64::max).unsigned_abs();
        let unit_us = end_us / u64::from(u32::MAX) + 1;
        let units = |us: i64| (us.max(0).unsigned_abs() / unit_us) as u32;
        let mut bytes = (self.bar_count() as u32).to_le_bytes().to_vec();
        bytes.extend(self.bars().flat_map(|bar| units(bar.start_us).to_le_bytes()));
        bytes.extend(
            self.bars().flat_map(|bar| (units(bar.end_us()) - units(bar.start_us)).to_le_bytes()),
        );
        for (number, lane) in self.lanes.iter().enumerate() {
            bytes.extend((number as u16).to_le_bytes().repeat(lane.len()));
        }
        bytes.extend(self.bars().map(|bar| bar.colour));
        let names = self.bars().map(|bar| &*bar.name).collect();
        let hashes = self.bars().map(|bar| &*bar.hash).collect();
        serde_json::to_writer(
            &mut bytes,
            &Trailer { unit_us, groups: &self.groups, names, hashes },
        )?;
        let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
        gzip.write_all(&bytes)?;
        gzip.finish()
    }

    fn bars(&self) -> impl Iterator<Item = &Bar> {
        self.lanes.iter().flatten()
    }
}

/// Puts each bar into the first free lane. This needs as many lanes as bars overlap, and puts a
/// nested span right below its parent.
fn pack_into_lanes(mut bars: Vec<Bar>) -> Vec<Vec<Bar>> {
    bars.sort_by_key(|bar| (bar.start_us, Reverse(bar.duration_us)));
    let mut lanes: Vec<Vec<Bar>> = Vec::new();
    // Lanes by the end of their last bar, the earliest first.
    let mut busy = BinaryHeap::new();
    let mut free = BinaryHeap::new();
    for bar in bars {
        while let Some(&Reverse((end_us, lane))) = busy.peek()
            && bar.start_us >= end_us
        {
            busy.pop();
            free.push(Reverse(lane));
        }
        let lane = free.pop().map_or(lanes.len(), |Reverse(lane)| lane);
        if lane == lanes.len() {
            lanes.push(Vec::new());
        }
        busy.push(Reverse((bar.end_us(), lane)));
        lanes[lane].push(bar);
    }
    lanes
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use proptest::prelude::*;

    use super::*;

    fn bar((start_us, duration_us): (i64, u64)) -> Bar {
        Bar { start_us, duration_us, colour: 3, name: "a".into(), hash: String::new() }
    }

    #[test]
    fn a_long_build_gets_a_coarser_unit() {
        let mut chart = Chart::default();
        chart.add_group("w", GroupRole::Worker, vec![bar((1 << 32, 10))]);
        let mut bytes = Vec::new();
        flate2::read::GzDecoder::new(&*chart.encode().unwrap()).read_to_end(&mut bytes).unwrap();
        // One bar; in units of 2 µs its start is 2^31 and its duration 5; lane 0; colour 3.
        assert_eq!(bytes[..15], [1, 0, 0, 0, 0, 0, 0, 128, 5, 0, 0, 0, 0, 0, 3]);
        assert!(bytes[15..].starts_with(br#"{"unit_us":2,"#));
    }

    #[test]
    fn roles_have_the_names_that_the_script_reads() {
        let roles = [GroupRole::Phases, GroupRole::Path, GroupRole::Worker, GroupRole::Thread];
        assert_eq!(
            serde_json::to_string(&roles).unwrap(),
            r#"["phases","path","worker","thread"]"#
        );
    }

    proptest! {
        #[test]
        fn uses_the_fewest_lanes_without_overlap(times in prop::collection::vec((0..50_i64, 1..20_u64), 0..30)) {
            let lanes = pack_into_lanes(times.iter().copied().map(bar).collect());
            let bars = || lanes.iter().flatten();
            let at = |time| bars().filter(|bar| (bar.start_us..bar.end_us()).contains(&time)).count();
            prop_assert_eq!(bars().count(), times.len());
            prop_assert_eq!(Some(lanes.len()), (0..50).map(at).max());
            prop_assert!(lanes.iter().all(|lane| lane.is_sorted_by(|a, b| a.end_us() <= b.start_us)));
        }
    }
}
