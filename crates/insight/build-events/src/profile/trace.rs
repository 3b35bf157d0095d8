//! Parses Chrome's trace event format, in which Bazel writes its profile. It yields one event at a
//! time, because a profile may not fit into memory.
//!
//! A trace is an array of events, or an object that has this array as `traceEvents`.

use std::{
    cell::Cell,
    fmt,
    io::{self, BufReader, Read},
};

use serde::{
    Deserialize, Deserializer,
    de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor},
};

/// The longest event. The JSON parser buffers a string whole, so this bounds its memory.
const MAX_EVENT_BYTES: usize = 1 << 20;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TraceEvent {
    /// The type: `X` for a span, `M` for metadata.
    pub ph: String,
    /// The category.
    pub cat: String,
    pub name: String,
    /// The id of the thread.
    pub tid: u64,
    /// The start, in microseconds.
    pub ts: f64,
    /// The duration, in microseconds.
    pub dur: f64,
    pub args: Arguments,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Arguments {
    pub name: String,
    pub target: String,
    pub mnemonic: String,
    pub tid: Option<u64>,
}

#[derive(Deserialize)]
struct OtherData {
    profile_start_ts: Option<u64>,
}

/// Passes each event to `accept`, and sets `start_ms` if the trace says when it starts.
pub(super) fn read(
    json: impl Read,
    start_ms: &mut Option<u64>,
    mut accept: impl FnMut(TraceEvent),
) -> serde_json::Result<()> {
    let event_bytes = Cell::new(0);
    let json = BufReader::new(Limited { json, event_bytes: &event_bytes });
    let accept = |event| {
        event_bytes.set(0);
        accept(event);
    };
    Trace { start_ms, accept }.deserialize(&mut serde_json::Deserializer::from_reader(json))
}

struct Trace<'a, F> {
    start_ms: &'a mut Option<u64>,
    accept: F,
}

impl<'de, F: FnMut(TraceEvent)> DeserializeSeed<'de> for &mut Trace<'_, F> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, F: FnMut(TraceEvent)> Visitor<'de> for &mut Trace<'_, F> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("trace events")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut events: A) -> Result<(), A::Error> {
        while let Some(event) = events.next_element()? {
            (self.accept)(event);
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(key) = map.next_key::<String>()? {
            match key.as_str() {
                "traceEvents" => map.next_value_seed(&mut *self)?,
                "otherData" => *self.start_ms = map.next_value::<OtherData>()?.profile_start_ts,
                _ => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Ok(())
    }
}

/// Fails once more than [`MAX_EVENT_BYTES`] were read since `event_bytes` was reset.
struct Limited<'a, R> {
    json: R,
    event_bytes: &'a Cell<usize>,
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.event_bytes.get() > MAX_EVENT_BYTES {
            return Err(io::Error::other("a trace event is too long"));
        }
        let length = self.json.read(buffer)?;
        self.event_bytes.set(self.event_bytes.get() + length);
        Ok(length)
    }
}
