//! Made-up event streams, for tests, fuzzing and measurements.

use std::sync::Arc;

use bbb_digest::{Digest, Function};
use prost::Message as _;

use crate::{
    chunk,
    filter::{Filter, REQUEST},
    fold::Fold,
    model::{Build, Counts},
    proto::{self, Envelope, Event, Id, Request, event::Payload, event_id::Kind},
    redact::Redactor,
};

/// The events of a passing `bazel test`: six for each of `tests`, and two more.
pub fn build(tests: usize) -> impl Iterator<Item = Event> {
    let started = proto::Started { command: "test".into(), ..Default::default() };
    let finished = event(None, Payload::Finished(proto::Finished::default()));
    std::iter::once(event(None, Payload::Started(started)))
        .chain((0..tests).flat_map(|number| test(number, true)))
        .chain([Event { last_message: true, ..finished }])
}

/// The events of the test `//:NUMBER`. It prints its number on a line, and its `test.log` is the
/// blob with that line.
pub fn test(number: usize, passes: bool) -> [Event; 6] {
    let label = format!("//:{number}");
    let line = format!("{number}\n");
    let status = if passes { proto::TestStatus::Passed } else { proto::TestStatus::Failed }.into();
    let target = proto::TargetId { label: label.clone(), ..Default::default() };
    let configured = proto::TargetConfigured { kind: "sh_test rule".into(), ..Default::default() };
    let file_sets = vec![Id { id: number.to_string() }];
    let output_groups =
        vec![proto::target_complete::OutputGroup { file_sets, ..Default::default() }];
    let completed = proto::TargetComplete {
        success: true,
        output_groups,
        test_timeout_seconds: 300,
        ..Default::default()
    };
    let result_id = proto::TestResultId { label: label.clone(), ..Default::default() };
    let files = vec![file("test.log", &line)];
    let result = proto::TestResult { status, files, ..Default::default() };
    let summary_id = proto::LabelId { label, configuration: None };
    [
        event(Some(Kind::TargetConfigured(target.clone())), Payload::Configured(configured)),
        progress(&line),
        file_set(&number.to_string(), 1),
        event(Some(Kind::TargetCompleted(target)), Payload::Completed(completed)),
        event(Some(Kind::TestResult(result_id)), Payload::TestResult(result)),
        event(
            Some(Kind::TestSummary(summary_id)),
            Payload::TestSummary(proto::TestSummary { status }),
        ),
    ]
}

/// Console output.
pub fn progress(text: &str) -> Event {
    event(None, Payload::Progress(proto::Progress { stderr: text.into(), stdout: String::new() }))
}

/// A set of output files, of about 100 bytes each.
pub fn file_set(id: &str, files: usize) -> Event {
    let set = proto::FileSet { files: vec![file("output", id); files], file_sets: Vec::new() };
    event(Some(Kind::FileSet(Id { id: id.into() })), Payload::FileSet(set))
}

/// An event with this id and payload that is not the last one.
pub fn event(kind: Option<Kind>, payload: Payload) -> Event {
    Event { id: Some(proto::EventId { kind }), last_message: false, payload: Some(payload) }
}

/// The requests that carry `events`, and one that ends the stream.
pub fn requests<E: IntoIterator<Item = Event>>(
    id: &str,
    events: E,
) -> impl Iterator<Item = Request> + use<E> {
    let stream = proto::StreamId { invocation_id: id.into(), ..Default::default() };
    let envelopes = events.into_iter().map(|event| Envelope {
        bazel_event: Some(proto::PackedEvent { event: Some(event) }),
        ..Envelope::default()
    });
    let end = Envelope { stream_finished: Some(proto::Empty {}), ..Envelope::default() };
    envelopes.chain([end]).zip(1..).map(move |(envelope, sequence)| {
        let stream = Some(stream.clone());
        let ordered = proto::OrderedEvent { stream, sequence, envelope: Some(envelope) };
        Request { ordered: Some(ordered), project_id: String::new() }
    })
}

/// The [`requests`], encoded.
pub fn encoded(id: &str, events: impl IntoIterator<Item = Event>) -> Vec<Vec<u8>> {
    requests(id, events).map(|request| request.encode_to_vec()).collect()
}

/// Filters, redacts and folds encoded requests that arrive in pieces of `piece_bytes`.
pub fn fold<'a>(requests: impl IntoIterator<Item = &'a [u8]>, piece_bytes: usize) -> Arc<Build> {
    let requests = requests.into_iter().map(|request| {
        let mut filter = Filter::new(&REQUEST);
        request.chunks(piece_bytes).for_each(|piece| filter.push(piece));
        filter.finish()
    });
    let events = chunk::redact(requests.collect(), &mut Redactor::new(&Arc::default()));
    let mut fold = Fold::new(1 << 20);
    fold.apply(proto::Chunk { first_sequence: 1, events, ..Default::default() });
    let build = Arc::clone(fold.build());
    if build.omitted.oversize_events == 0 {
        let [mut targets, mut tests] = [Counts::default(); 2];
        build.targets.iter().for_each(|target| targets.count_target(target.status, 1));
        build.tests.iter().for_each(|test| tests.count_test(test.status, 1));
        assert_eq!(
            (build.target_counts(), build.test_counts()),
            (targets, tests),
            "the counts differ from the lists"
        );
    }
    build
}

fn file(name: &str, content: &str) -> proto::File {
    let hash = Digest::of(Function::Sha256, content.as_bytes()).hex();
    let uri = format!("bytestream://cache/blobs/{hash}/{}", content.len());
    proto::File { name: name.into(), uri, ..Default::default() }
}
