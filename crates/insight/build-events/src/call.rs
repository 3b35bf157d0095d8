//! Records a call of the subcommand `run` as a build. The accepting node writes the call's events
//! itself, so the caller needs no permission for events, and does not wait for them.

use std::time::UNIX_EPOCH;

use bbb_digest::{Digest, InstanceName};
use futures::{StreamExt as _, stream};
use prost::Message as _;
use tokio::sync::mpsc;

use crate::{
    fold::INTERRUPTED_NAME,
    ingest::{Ingest, MessagePiece},
    origin::describes_origin,
    proto::{self, Envelope, Event, Request, StreamId, event::Payload, event_id::Kind},
    sender::Sender,
};

/// The name of the exit code of a call whose command ran out of time.
pub const TIMED_OUT_NAME: &str = "TIMEOUT";

/// What `run` exits with after Ctrl-C, after its `--timeout`, and after a failure of the cluster.
const INTERRUPTED: i32 = 130;
const TIMED_OUT: i32 = 124;
const OWN_FAILURE: i32 = 125;

/// A call has no more events than this.
const MAX_EVENTS: usize = 8;
/// How many of them [`Ingest::record_call`] sends.
const EVENTS_OF_START: u64 = 2;

/// What is known of a call when it is submitted.
#[derive(Clone, Debug)]
pub struct CallStart {
    /// The invocation id, which is also the build id of the builds that the command starts.
    pub id: String,
    /// The instance in which it runs.
    pub instance: InstanceName,
    /// The caller; `None` without a policy.
    pub sender: Option<Sender>,
    /// The program and its arguments, without secrets.
    pub command: Vec<String>,
    /// What the client says of its user, job and sources, with the keys of `--build_metadata`.
    pub origin: Vec<(String, String)>,
}

/// How a call has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallEnd {
    /// Its command has exited with this code.
    Exited(i32),
    /// Its caller has interrupted it, or has left.
    Cancelled,
    /// Its command was interrupted at its timeout.
    TimedOut {
        /// Whether the caller has set that timeout. Otherwise it is the cluster's limit.
        is_own: bool,
    },
    /// The cluster could not run its command to the end.
    Failed,
}

/// The open event stream of a call. If it is dropped, the call counts as abandoned.
#[derive(Debug)]
pub struct RecordedCall {
    stream: StreamId,
    instance: InstanceName,
    last_sequence: u64,
    requests: mpsc::Sender<Request>,
}

impl Ingest {
    /// Lists a call as a running build. The events are stored in the background.
    pub fn record_call(&self, call: CallStart) -> RecordedCall {
        let CallStart { id, instance, sender, command, origin } = call;
        let mut recorded = self.open_call(id, instance, sender);
        let mut words = command.into_iter().map(quoted);
        let command = words.next().unwrap_or_default();
        let started = proto::Started { command, is_call: true, ..Default::default() };
        let arguments = Kind::Pattern(proto::PatternId { patterns: words.collect() });
        let id = Some(proto::EventId { kind: Some(arguments) });
        recorded.send_event(Event {
            id,
            payload: Some(Payload::Started(started)),
            last_message: false,
        });
        let origin = origin.into_iter().filter(|(key, _)| describes_origin(key));
        let pairs = origin.map(|(key, value)| proto::Pair { key, value }).collect();
        let payload = Some(Payload::Metadata(proto::Pairs { pairs }));
        recorded.send_event(Event { payload, ..Event::default() });
        recorded
    }

    /// Continues the build of a call that another node has listed. If that node ends it too, its
    /// events have the same numbers, and count once.
    pub fn resume_call(
        &self,
        id: String,
        instance: InstanceName,
        sender: Option<Sender>,
    ) -> RecordedCall {
        RecordedCall { last_sequence: EVENTS_OF_START, ..self.open_call(id, instance, sender) }
    }

    fn open_call(
        &self,
        id: String,
        instance: InstanceName,
        sender: Option<Sender>,
    ) -> RecordedCall {
        let (requests, mut written) = mpsc::channel::<Request>(MAX_EVENTS);
        let pieces = stream::poll_fn(move |task| written.poll_recv(task)).map(|request| {
            Ok(MessagePiece { bytes: request.encode_to_vec().into(), ends_message: true })
        });
        // Nobody would send an event again, so the acknowledgements are of no use.
        drop(self.receive(sender, pieces.boxed()));
        let stream = StreamId { build_id: id.clone(), invocation_id: id, ..StreamId::default() };
        RecordedCall { stream, instance, last_sequence: 0, requests }
    }
}

impl RecordedCall {
    /// Ends the build. `message` says why it has failed, and `output` names its stdout and stderr.
    pub fn end(mut self, end: CallEnd, message: String, output: &[(&str, Digest)]) {
        let (code, name) = match end {
            CallEnd::Exited(code) => (code, ""),
            CallEnd::Cancelled => (INTERRUPTED, INTERRUPTED_NAME),
            CallEnd::TimedOut { is_own: true } => (TIMED_OUT, TIMED_OUT_NAME),
            CallEnd::TimedOut { is_own: false } => (OWN_FAILURE, TIMED_OUT_NAME),
            CallEnd::Failed => (OWN_FAILURE, "CLUSTER_FAILURE"),
        };
        let file = |(name, digest): &(&str, Digest)| {
            let function = digest.function();
            let hash = digest.hex();
            let size = digest.size_bytes();
            let blob = format!("{}/blobs/{}/{hash}/{size}", self.instance, function.name());
            let uri = format!("bytestream://cluster/{blob}");
            proto::File { name: (*name).to_owned(), uri, ..Default::default() }
        };
        let finished = proto::Finished {
            exit_code: Some(proto::finished::ExitCode { name: name.to_owned(), code }),
            failure: Some(proto::Failure { message }),
            call_output: output.iter().map(file).collect(),
            ..Default::default()
        };
        let payload = Some(Payload::Finished(finished));
        self.send_event(Event { id: None, last_message: true, payload });
        self.send(Envelope { stream_finished: Some(proto::Empty {}), ..Envelope::default() });
    }

    fn send_event(&mut self, event: Event) {
        let bazel_event = Some(proto::PackedEvent { event: Some(event) });
        self.send(Envelope { bazel_event, ..Envelope::default() });
    }

    fn send(&mut self, envelope: Envelope) {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let seconds = now.as_secs().cast_signed();
        let nanos = now.subsec_nanos().cast_signed();
        self.last_sequence += 1;
        let ordered = proto::OrderedEvent {
            stream: Some(self.stream.clone()),
            sequence: self.last_sequence,
            envelope: Some(Envelope { time: Some(proto::Time { seconds, nanos }), ..envelope }),
        };
        let request = Request { ordered: Some(ordered), project_id: self.instance.to_string() };
        // The stream has ended if the node stops, or if the id is that of another identity's build.
        let _ended = self.requests.try_send(request);
    }
}

/// A word as a shell would need it.
fn quoted(word: String) -> String {
    let is_plain = |character: char| character.is_alphanumeric() || "-_./:@+,=".contains(character);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word;
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
