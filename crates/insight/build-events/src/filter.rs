//! Reduces a protobuf message to the fields of a schema while its bytes arrive.
//!
//! Bazel sends single events of 100 MB, and fails the build if one is refused. The filter takes a
//! message of any size in bounded memory. Whatever the input, its output decodes, and the decoded
//! form is bounded too.
//!
//! It therefore reads the wire format itself: prost decodes only a message that is in memory as a
//! whole. Redaction also uses the filter, to visit every string of an event without naming the
//! fields.

mod schema;

use std::borrow::Cow;

use prost::encoding::encode_varint;

use self::schema::{Content, Field, Schema};
pub(crate) use self::schema::{REQUEST, STORED_EVENT};

/// Beyond this size, further elements of repeated fields are dropped and text is cut. Bazel's
/// console events have at most 1 MiB.
pub(crate) const MAX_KEPT_BYTES: usize = 4 << 20;
/// Further space for the single fields that follow a long list.
const RESERVE_BYTES: usize = 64 << 10;
/// The length to which text is cut within the reserve.
const SHORT_TEXT_BYTES: usize = 4 << 10;
/// What each field counts for beside its text: about its size once decoded.
const FIELD_BYTES: usize = 32;

// Wire types. A field's key has its wire type in the low three bits, and its number above them.
const WIRE_TYPE_BITS: u32 = 3;
const WIRE_TYPE_MASK: u64 = 7;
const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const DELIMITED: u64 = 2;
const FIXED_32: u64 = 5;

/// Given the name and text of a field, returns other text to keep instead.
pub(crate) type Rewrite<'a> = &'a (dyn Fn(&str, &str) -> Option<String> + Sync);

/// What is left of a message.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Filtered {
    pub bytes: Vec<u8>,
    /// Whether fields of the schema were dropped or cut for their size.
    pub shortened: bool,
    /// Whether the input was invalid. The fields before the error are kept.
    pub malformed: bool,
}

/// The filter of one message.
pub(crate) struct Filter<'a> {
    root: &'static Schema,
    rewrite: Rewrite<'a>,
    output: Filtered,
    /// What counts against `MAX_KEPT_BYTES`: the kept text, and `FIELD_BYTES` for each kept field.
    kept_bytes: usize,
    /// How much input was consumed.
    position: u64,
    /// The fields that enclose `position`, outermost first.
    open: Vec<OpenField>,
    state: FilterState,
    /// The low bits of an incomplete varint, and their count.
    varint: (u64, u32),
}

struct OpenField {
    field: &'static Field,
    input_end: u64,
    output_start: usize,
}

/// What the next input is.
#[derive(Clone, Copy, PartialEq)]
enum FilterState {
    Key,
    Value {
        key: u64,
    },
    /// `left` bytes, of which the first `keep` are copied.
    Bytes {
        left: u64,
        keep: usize,
    },
}

impl<'a> Filter<'a> {
    pub(crate) fn new(root: &'static Schema) -> Self {
        Self::rewriting(root, &|_, _| None)
    }

    /// A filter that passes all text through `rewrite`.
    pub(crate) fn rewriting(root: &'static Schema, rewrite: Rewrite<'a>) -> Self {
        Self {
            root,
            rewrite,
            output: Filtered::default(),
            kept_bytes: 0,
            position: 0,
            open: Vec::new(),
            state: FilterState::Key,
            varint: (0, 0),
        }
    }

    /// The size of the output so far.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.output.bytes.len()
    }

    /// Takes the next part of the message.
    pub(crate) fn push(&mut self, mut input: &[u8]) {
        while !input.is_empty() && !self.output.malformed {
            if let FilterState::Bytes { left, keep } = self.state {
                let taken = left.min(input.len() as u64) as usize;
                let copied = keep.min(taken);
                self.output.bytes.extend_from_slice(&input[..copied]);
                self.position += taken as u64;
                self.expect_bytes(left - taken as u64, keep - copied);
                input = &input[taken..];
            } else {
                self.position += 1;
                self.push_varint_byte(input[0]);
                input = &input[1..];
            }
            while let Some(open) = self.open.pop_if(|open| open.input_end <= self.position) {
                self.output.malformed |= !self.is_between_fields();
                self.close(&open);
            }
        }
    }

    /// Ends the message.
    pub(crate) fn finish(mut self) -> Filtered {
        self.output.malformed |= !self.is_between_fields() || !self.open.is_empty();
        while let Some(open) = self.open.pop() {
            self.close(&open);
        }
        self.output
    }

    fn is_between_fields(&self) -> bool {
        let (_, pending_bits) = self.varint;
        self.state == FilterState::Key && pending_bits == 0
    }

    fn push_varint_byte(&mut self, byte: u8) {
        let (low, bits) = std::mem::take(&mut self.varint);
        let value = low | u64::from(byte & 0x7f) << bits;
        if byte >= 0x80 {
            self.varint = (value, bits + 7);
            self.output.malformed |= bits + 7 >= u64::BITS;
            return;
        }
        match (self.state, value & WIRE_TYPE_MASK) {
            (FilterState::Value { key }, _) => self.start_field(key, value),
            (_, VARINT | DELIMITED) => self.state = FilterState::Value { key: value },
            (_, FIXED_64) => self.expect_bytes(8, 0),
            (_, FIXED_32) => self.expect_bytes(4, 0),
            _ => self.output.malformed = true,
        }
    }

    /// `value` is the value of a varint field, or the length of a delimited one.
    fn start_field(&mut self, key: u64, value: u64) {
        let length = if key & WIRE_TYPE_MASK == DELIMITED { value } else { 0 };
        self.expect_bytes(length, 0);
        let Some(field) = self.admit(key) else { return };
        encode_varint(key, &mut self.output.bytes);
        match field.content {
            Content::Varint => return encode_varint(value, &mut self.output.bytes),
            Content::Message(_) => self.state = FilterState::Key,
            Content::Text => {
                let space = MAX_KEPT_BYTES.saturating_sub(self.kept_bytes).max(SHORT_TEXT_BYTES);
                let keep = length.min(space as u64) as usize;
                self.output.shortened |= length > space as u64;
                self.kept_bytes += keep;
                self.expect_bytes(length, keep);
            }
        }
        let input_end = self.position.saturating_add(length);
        self.open.push(OpenField { field, input_end, output_start: self.output.bytes.len() });
    }

    /// The field that `key` starts, if it is to be kept.
    fn admit(&mut self, key: u64) -> Option<&'static Field> {
        let schema = match self.open.last().map(|open| &open.field.content) {
            Some(Content::Message(schema)) => schema,
            _ => self.root,
        };
        let field = schema.field(key >> WIRE_TYPE_BITS)?;
        if matches!(field.content, Content::Varint) != (key & WIRE_TYPE_MASK == VARINT) {
            return None;
        }
        if self.kept_bytes >= MAX_KEPT_BYTES + if field.repeated { 0 } else { RESERVE_BYTES } {
            self.output.shortened = true;
            return None;
        }
        self.kept_bytes += FIELD_BYTES;
        Some(field)
    }

    /// Makes the next `left` bytes a value, of which the first `keep` are copied. With none left, a
    /// key follows.
    fn expect_bytes(&mut self, left: u64, keep: usize) {
        let end = self.open.last().map_or(u64::MAX, |open| open.input_end);
        self.output.malformed |= left > end - self.position;
        self.state = if left == 0 { FilterState::Key } else { FilterState::Bytes { left, keep } };
    }

    /// Makes a field's text valid, and puts its length in front.
    fn close(&mut self, open: &OpenField) {
        let bytes = &mut self.output.bytes;
        let start = open.output_start;
        if let Content::Text = open.field.content {
            let text = String::from_utf8_lossy(&bytes[start..]);
            let rewritten = (self.rewrite)(&open.field.name, &text);
            if let Cow::Owned(text) = rewritten.map_or(text, Cow::Owned) {
                bytes.truncate(start);
                bytes.extend_from_slice(text.as_bytes());
            }
        }
        let end = bytes.len();
        encode_varint((end - start) as u64, bytes);
        let prefix_bytes = bytes.len() - end;
        bytes[start..].rotate_right(prefix_bytes);
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, sample::Index};
    use prost::Message as _;

    use super::*;
    use crate::{proto::Request, script};

    fn filtered(input: &[u8], piece_bytes: usize) -> Filtered {
        let mut filter = Filter::new(&REQUEST);
        input.chunks(piece_bytes).for_each(|piece| filter.push(piece));
        filter.finish()
    }

    #[test]
    fn keeps_known_fields_and_drops_the_others() {
        for request in script::requests("id", script::build(2)) {
            let bytes = request.encode_to_vec();
            // Added: the unknown fields 5 and 7, and field 4 with the wrong wire type.
            let input = [b"\x2a\x03abc\x3d1234\x20\x01", &*bytes, b"\x3912345678"].concat();
            assert_eq!(filtered(&input, 3), Filtered { bytes, ..Filtered::default() });
        }
    }

    #[test]
    fn shortens_long_text_and_lists_and_keeps_what_follows() {
        for event in [script::progress(&"€".repeat(2 << 20)), script::file_set("0", 30_000)] {
            let mut request = script::requests("id", [event]).next().unwrap();
            request.project_id = "last".into();
            let output = filtered(&request.encode_to_vec(), 1000);
            assert!(output.shortened && !output.malformed);
            assert!((1 << 20..MAX_KEPT_BYTES).contains(&output.bytes.len()));
            assert_eq!(Request::decode(&*output.bytes).unwrap().project_id, "last");
        }
    }

    proptest! {
        #[test]
        fn agrees_with_prost_on_damaged_input_however_it_is_cut(
            which: Index,
            damage in prop::collection::vec(any::<(Index, u8)>(), 1..4),
            piece_bytes in 1..9_usize,
        ) {
            let requests: Vec<_> = script::requests("id", script::build(1)).collect();
            let mut input = which.get(&requests).encode_to_vec();
            for (position, byte) in damage {
                *position.get_mut(&mut input) = byte;
            }
            let output = filtered(&input, piece_bytes);
            prop_assert_eq!(&output, &filtered(&input, input.len()));
            let kept = Request::decode(&*output.bytes).unwrap();
            if let (Ok(whole), false) = (Request::decode(&*input), output.malformed) {
                prop_assert_eq!(kept, whole);
            }
        }
    }
}
