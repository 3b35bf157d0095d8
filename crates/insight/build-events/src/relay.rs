//! Lets a proxy change the events of a stream before a node receives them, so that secrets which
//! only the proxy knows are never stored.

use futures::{Stream, TryStreamExt as _, future};
use prost::Message as _;

use crate::{
    filter::{Filter, REQUEST},
    ingest::{MessagePiece, StreamError},
    model::File,
    proto::{self, Envelope, Request, event::Payload},
};

/// The fields by which a node finds a build and its files, and recognises other secrets.
const STRUCTURAL_FIELDS: [&str; 7] =
    ["invocation_id", "build_id", "project_id", "id", "uri", "name", "key"];

/// One request of a stream, with only the fields that a node keeps.
#[derive(Debug)]
pub struct RelayedEvent(Request);

/// The requests in `pieces`, each in bounded memory.
pub fn events(
    pieces: impl Stream<Item = Result<MessagePiece, StreamError>>,
) -> impl Stream<Item = Result<RelayedEvent, StreamError>> {
    let mut filter = Filter::new(&REQUEST);
    pieces.try_filter_map(move |piece| {
        filter.push(&piece.bytes);
        let whole =
            piece.ends_message.then(|| std::mem::replace(&mut filter, Filter::new(&REQUEST)));
        future::ok(whole.map(RelayedEvent::of))
    })
}

impl RelayedEvent {
    /// Shows each text that people may read to `rewrite`, which may return another.
    pub fn rewrite_text(&mut self, rewrite: &(dyn Fn(&str) -> Option<String> + Sync)) {
        let rewrite = |field: &str, text: &str| {
            rewrite((!STRUCTURAL_FIELDS.contains(&field)).then_some(text)?)
        };
        let mut filter = Filter::rewriting(&REQUEST, &rewrite);
        filter.push(&self.encode());
        *self = Self::of(filter);
    }

    /// The blobs that explain the build, each with its URI in the event: a test's files, an
    /// action's output, and the tool's logs. The outputs of targets are not among them.
    pub fn diagnostic_blobs(&mut self) -> Vec<(File, &mut String)> {
        let envelope = self.0.ordered.as_mut().and_then(|ordered| ordered.envelope.as_mut());
        let files: Vec<&mut proto::File> = match envelope.and_then(Envelope::payload_mut) {
            Some(Payload::TestResult(test)) => test.files.iter_mut().collect(),
            Some(Payload::ToolLogs(logs)) => logs.files.iter_mut().collect(),
            Some(Payload::Action(it)) => it.stdout.iter_mut().chain(&mut it.stderr).collect(),
            _ => Vec::new(),
        };
        let with_uri = files
            .into_iter()
            .map(|file| (File { uri: file.uri.clone(), ..File::default() }, &mut file.uri));
        with_uri.filter(|(file, _)| file.blob().is_some()).collect()
    }

    /// An encoded `PublishBuildToolEventStreamRequest`.
    pub fn encode(&self) -> Vec<u8> {
        self.0.encode_to_vec()
    }

    fn of(filter: Filter<'_>) -> Self {
        // The output of a filter always decodes.
        Self(Request::decode(&*filter.finish().bytes).unwrap_or_default())
    }
}
