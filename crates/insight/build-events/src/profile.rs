//! Reads Bazel's trace profile as a stream, into a bounded number of spans for a build's timeline.

mod trace;

use std::{
    collections::{BTreeMap, HashSet},
    io::{BufRead, BufReader, Read},
    sync::Arc,
};

use flate2::bufread::MultiGzDecoder;
use serde::Serialize;

use self::trace::TraceEvent;

/// How much JSON is read, after decompression.
const MAX_JSON_BYTES: u64 = 2 << 30;
/// The most spans in memory. At this count the shortest quarter is dropped.
const MAX_SPANS: usize = 160_000;
/// The most threads, categories, phases and steps of the critical path, each.
const MAX_LISTED: usize = 10_000;
/// The longest name.
const MAX_NAME_BYTES: usize = 200;

/// What Bazel did when. Times are microseconds since [`Self::start_ms`], and are negative for the
/// launch of the client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Profile {
    /// When the profile starts, since the Unix epoch. Older versions of Bazel do not say; the start
    /// of the build is close.
    pub start_ms: Option<u64>,
    /// The names of the threads, by id.
    pub threads: BTreeMap<u64, String>,
    /// The spans, by start; the outer one first. Spans of one thread nest.
    pub spans: Vec<Span>,
    /// The phases of the build, in order.
    pub phases: Vec<Span>,
    /// The actions on the critical path, in order, named like their spans.
    pub critical_path: Vec<Span>,
    /// How many spans were left out, the shortest first.
    pub omitted_spans: u64,
    /// Why the file was not read to its end. The spans up to there are listed.
    pub error: Option<String>,
}

/// Something that took time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Span {
    /// The id of the thread. For a step of the critical path, the thread that ran the action.
    pub thread: u64,
    /// The description, such as `Compiling a.cc`.
    pub name: String,
    /// Bazel's category, such as `action processing`.
    pub category: Arc<str>,
    /// The action's target, if the profile includes labels.
    pub target: String,
    /// The kind of action, such as `CppCompile`, if the profile includes it.
    pub mnemonic: Arc<str>,
    /// Microseconds from the start of the profile; negative for the launch of the client.
    pub start_us: i64,
    /// The length in microseconds.
    pub duration_us: u64,
}

impl Profile {
    /// Reads a profile in JSON, with or without gzip. This blocks, for a time linear in its size.
    pub fn read(file: impl Read) -> Self {
        let mut file = BufReader::new(file);
        let gzip = file.fill_buf().is_ok_and(|start| start.first() == Some(&0x1f));
        let json: Box<dyn Read + '_> =
            if gzip { Box::new(MultiGzDecoder::new(file)) } else { Box::new(file) };
        let mut collector = Collector::default();
        let mut start_ms = None;
        let read = trace::read(json.take(MAX_JSON_BYTES), &mut start_ms, |event| {
            collector.accept(&event, MAX_SPANS);
        });
        let error = read.err().map(|error| clipped(&error.to_string()).to_owned());
        Self { start_ms, error, ..collector.finish() }
    }
}

#[derive(Default)]
struct Collector {
    profile: Profile,
    /// The categories and mnemonics.
    interned: HashSet<Arc<str>>,
    /// Shorter spans are left out.
    shortest_us: u64,
    /// The latest end of a span, which is taken as the end of the last phase.
    end_us: i64,
}

impl Collector {
    fn accept(&mut self, event: &TraceEvent, max_spans: usize) {
        // `ph` is the type of the event: `M` for metadata, `X` for a span.
        if event.ph == "M" {
            if event.name == "thread_name" && self.profile.threads.len() < MAX_LISTED {
                self.profile.threads.insert(event.tid, clipped(&event.args.name).to_owned());
            }
            return;
        }
        let mut span = self.span(event);
        match event.cat.as_str() {
            "build phase marker" if self.profile.phases.len() < MAX_LISTED => {
                self.profile.phases.push(span);
            }
            "critical path component" if self.profile.critical_path.len() < MAX_LISTED => {
                let quoted = event.name.strip_prefix("action '");
                let name = quoted.and_then(|name| name.strip_suffix('\''));
                span.name = clipped(name.unwrap_or(&event.name)).to_owned();
                span.thread = event.args.tid.unwrap_or(event.tid);
                self.profile.critical_path.push(span);
            }
            _ if event.ph == "X" => self.push(span, max_spans),
            _ => {}
        }
    }

    fn intern(&mut self, word: &str) -> Arc<str> {
        let word = clipped(word);
        if self.interned.len() < MAX_LISTED && !self.interned.contains(word) {
            self.interned.insert(word.into());
        }
        self.interned.get(word).cloned().unwrap_or_default()
    }

    fn span(&mut self, event: &TraceEvent) -> Span {
        Span {
            thread: event.tid,
            name: clipped(&event.name).to_owned(),
            category: self.intern(&event.cat),
            mnemonic: self.intern(&event.args.mnemonic),
            target: clipped(&event.args.target).to_owned(),
            start_us: event.ts as i64,
            duration_us: event.dur as u64,
        }
    }

    fn push(&mut self, span: Span, max_spans: usize) {
        self.end_us = self.end_us.max(span.start_us.saturating_add_unsigned(span.duration_us));
        if span.duration_us < self.shortest_us {
            self.profile.omitted_spans += 1;
            return;
        }
        let spans = &mut self.profile.spans;
        spans.push(span);
        if spans.len() >= max_spans {
            let dropped = max_spans / 4;
            spans.select_nth_unstable_by_key(dropped, |span| span.duration_us);
            self.shortest_us = spans[dropped].duration_us;
            spans.drain(..dropped);
            self.profile.omitted_spans += dropped as u64;
        }
    }

    fn finish(self) -> Profile {
        let Self { mut profile, mut end_us, .. } = self;
        profile.spans.sort_unstable_by_key(|span| (span.start_us, u64::MAX - span.duration_us));
        profile.critical_path.sort_by_key(|span| span.start_us);
        profile.phases.sort_by_key(|span| span.start_us);
        // A marker is an instant: its phase lasts until the next marker.
        for phase in profile.phases.iter_mut().rev() {
            phase.duration_us = end_us.max(phase.start_us).abs_diff(phase.start_us);
            end_us = phase.start_us;
        }
        profile
    }
}

fn clipped(name: &str) -> &str {
    &name[..name.floor_char_boundary(MAX_NAME_BYTES)]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const JSON: &str = r#"{"otherData":{"profile_start_ts":1700000000000},"traceEvents":[
        {"name":"thread_name","ph":"M","tid":7,"args":{"name":"skyframe-evaluator 1"}},
        {"cat":"build phase marker","name":"Launch Blaze","ph":"X","ts":-50,"dur":50,"tid":1},
        {"cat":"build phase marker","name":"Build artifacts","ph":"i","ts":10,"tid":1},
        {"cat":"remote","name":"upload","ph":"X","ts":20,"dur":5,"tid":7},
        {"cat":"action processing","name":"Linking a","ph":"X","ts":20,"dur":80.5,"tid":7},
        {"name":"CPU usage","ph":"C","ts":200,"tid":9,"args":{"cpu":"1.5"}},
        {"cat":"critical path component","name":"action 'Linking a'","ph":"X","ts":20,"dur":80,
         "args":{"tid":7},"tid":0}]}"#;

    fn summary(spans: &[Span]) -> Vec<(&str, u64, u64)> {
        spans.iter().map(|span| (span.name.as_str(), span.thread, span.duration_us)).collect()
    }

    #[test]
    fn reads_spans_phases_and_the_critical_path() {
        let profile = Profile::read(JSON.as_bytes());
        assert_eq!((profile.start_ms, &profile.error), (Some(1_700_000_000_000), &None));
        assert_eq!(profile.threads[&7], "skyframe-evaluator 1");
        assert_eq!(summary(&profile.spans), [("Linking a", 7, 80), ("upload", 7, 5)]);
        assert_eq!(summary(&profile.phases), [("Launch Blaze", 1, 60), ("Build artifacts", 1, 90)]);
        assert_eq!(summary(&profile.critical_path), [("Linking a", 7, 80)]);
        let gzip = flate2::read::GzEncoder::new(JSON.as_bytes(), flate2::Compression::fast());
        assert_eq!(Profile::read(gzip), profile);
    }

    #[test]
    fn stops_at_an_endless_string() {
        let endless = br#"[{"name":""#.chain(std::io::repeat(b'a'));
        assert!(Profile::read(endless).error.unwrap().contains("too long"));
    }

    proptest! {
        #[test]
        fn a_cut_file_gives_its_first_spans_and_an_error(length in 0..JSON.len()) {
            let cut = Profile::read(&JSON.as_bytes()[..length]);
            prop_assert!(cut.error.is_some());
            prop_assert!(length < JSON.find("CPU").unwrap() || cut.spans.len() == 2);
        }

        #[test]
        fn keeps_the_longest_spans(mut lengths in prop::collection::vec(0..50_u64, 0..100)) {
            let mut collector = Collector::default();
            for &duration_us in &lengths {
                collector.push(Span { duration_us, ..Span::default() }, 16);
            }
            let profile = collector.finish();
            let kept: Vec<_> = profile.spans.iter().map(|span| span.duration_us).collect();
            lengths.sort_by(|a, b| b.cmp(a));
            prop_assert!(kept.len() < 16 && lengths.starts_with(&kept));
            prop_assert_eq!(kept.len() + profile.omitted_spans as usize, lengths.len());
        }
    }
}
