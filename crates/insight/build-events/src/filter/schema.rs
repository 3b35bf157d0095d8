//! The fields of `proto/events.proto`, as a tree that the streaming filter (`filter.rs`) walks to
//! decide which fields of an event to keep.

use std::sync::LazyLock;

use prost::Message as _;
use prost_types::{
    DescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};

/// The schema of `Request`.
pub(crate) static REQUEST: LazyLock<Schema> = LazyLock::new(|| Schema::named("Request"));
/// The schema of `StoredEvent`.
pub(crate) static STORED_EVENT: LazyLock<Schema> = LazyLock::new(|| Schema::named("StoredEvent"));

const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The fields of one message, indexed by their numbers.
#[derive(Default)]
pub(crate) struct Schema(Vec<Option<Field>>);

pub(super) struct Field {
    pub name: String,
    pub repeated: bool,
    pub content: Content,
}

pub(super) enum Content {
    Varint,
    Text,
    Message(Schema),
}

impl Schema {
    pub(super) fn field(&self, number: u64) -> Option<&Field> {
        self.0.get(usize::try_from(number).ok()?)?.as_ref()
    }

    #[expect(clippy::expect_used, reason = "build.rs encoded the descriptors")]
    fn named(name: &str) -> Self {
        let descriptors = FileDescriptorSet::decode(DESCRIPTORS).expect("valid descriptors");
        Self::of(&descriptors.file[0].message_type, name)
    }

    fn of(messages: &[DescriptorProto], name: &str) -> Self {
        let mut fields = Vec::new();
        let message = find(messages, name.trim_start_matches(".events."));
        for field in message.iter().flat_map(|message| &message.field) {
            let content = match field.r#type() {
                Type::Message => Content::Message(Self::of(messages, field.type_name())),
                Type::String => Content::Text,
                _ => Content::Varint,
            };
            let number = field.number() as usize;
            let repeated = field.label() == Label::Repeated;
            fields.resize_with(fields.len().max(number + 1), || None);
            fields[number] = Some(Field { name: field.name().to_owned(), repeated, content });
        }
        Self(fields)
    }
}

fn find<'a>(messages: &'a [DescriptorProto], path: &str) -> Option<&'a DescriptorProto> {
    match path.split_once('.') {
        Some((outer, rest)) => find(&find(messages, outer)?.nested_type, rest),
        None => messages.iter().find(|message| message.name() == path),
    }
}
