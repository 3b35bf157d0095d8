//! Applies a build's stored events, in order, to the [`Build`] that the web UI shows. `Builds`
//! keeps one [`Fold`] for each cached build, and continues it as events arrive.
//!
//! The fold is pure. Its result depends on the events and their numbers, not on how they were
//! divided into chunks or how often they were sent.

mod convert;
mod entries;
mod memory_limit;
mod selection;
mod targets;

use std::sync::Arc;

pub(crate) use self::entries::{Entries, Entry, OutputSize};
use self::{convert::millis, memory_limit::MemoryLimit, targets::Targets};
use crate::{
    chunk,
    model::{Build, BuildOption, Configuration, Outcome},
    origin,
    proto::{self, Chunk, StoredEvent, event::Payload, event_id::Kind},
};

/// Bazel's exit code after Ctrl-C.
const INTERRUPTED: i32 = 8;
/// The name of the exit code of a call that was cancelled.
pub(crate) const INTERRUPTED_NAME: &str = "INTERRUPTED";
/// The most console output in a model.
const MAX_LOG_BYTES: usize = 32 << 20;

/// A build and the state needed to continue it.
pub(crate) struct Fold {
    build: Arc<Build>,
    targets: Targets,
    memory: MemoryLimit,
    /// The most console output that the model keeps.
    log_bytes: usize,
    /// When the latest target was configured.
    analyzed_ms: u64,
    /// When a node received the latest event.
    pub received_ms: u64,
}

impl Fold {
    /// A fold that takes about `limit_bytes` of memory at most.
    pub(crate) fn new(limit_bytes: usize) -> Self {
        let log_bytes = MAX_LOG_BYTES.min(limit_bytes / 4);
        Self {
            build: Arc::default(),
            targets: Targets::default(),
            memory: MemoryLimit::new(limit_bytes - log_bytes),
            log_bytes,
            analyzed_ms: 0,
            received_ms: 0,
        }
    }

    pub(crate) fn build(&self) -> &Arc<Build> {
        &self.build
    }

    /// An estimate of the memory in use.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory.used_bytes()
            + self.targets.memory_bytes()
            + self.build.log.head.len()
            + self.build.log.tail.len()
    }

    /// Applies the events that follow those already applied.
    pub(crate) fn apply(&mut self, chunk: Chunk) {
        if self.build.last_event == 0 {
            let build = Arc::make_mut(&mut self.build);
            let stream = chunk.stream.unwrap_or_default();
            build.id = stream.invocation_id;
            build.build_id = stream.build_id;
            build.instance = chunk.project_id;
        }
        for (sequence, bytes) in (chunk.first_sequence..u64::MAX).zip(&chunk.events) {
            if sequence > self.build.last_event {
                // This time dates the build's rows. The end of the stream follows Bazel's last
                // event, and must not change that date.
                if !self.build.complete {
                    self.received_ms = chunk.received_ms;
                }
                self.apply_event(sequence, bytes);
            }
        }
        let build = Arc::make_mut(&mut self.build);
        build.origin = origin::of(build);
        if let Some(sender) = chunk.sender {
            build.instance = sender.permitted_instance(&build.instance);
            build.identity = sender.identity;
            build.scope = sender.scope;
        }
    }

    /// Records whether events have stopped arriving. A silent build counts as complete if it has an
    /// exit code, and as abandoned otherwise.
    pub(crate) fn set_silent(&mut self, silent: bool) {
        if silent && self.build.exit_code.is_some() && !self.build.complete {
            Arc::make_mut(&mut self.build).complete = true;
        }
        let ended = silent || self.build.complete;
        let outcome = if ended { Outcome::Abandoned } else { Outcome::Running };
        if self.build.exit_code.is_none() && self.build.outcome != outcome {
            Arc::make_mut(&mut self.build).outcome = outcome;
        }
    }

    fn apply_event(&mut self, sequence: u64, bytes: &[u8]) {
        let build = Arc::make_mut(&mut self.build);
        build.omitted.missing_events += sequence - build.last_event - 1;
        build.last_event = sequence;
        let stored = chunk::decode_event(bytes)
            .unwrap_or_else(|| StoredEvent { malformed: true, ..StoredEvent::default() });
        build.omitted.malformed_events += u64::from(stored.malformed);
        let envelope = stored.envelope.unwrap_or_default();
        build.updated_ms = build.updated_ms.max(millis(envelope.time, 0));
        if build.start_ms == 0 {
            build.start_ms = build.updated_ms;
        }
        let event = envelope.bazel_event.and_then(|packed| packed.event).unwrap_or_default();
        build.complete |= event.last_message || envelope.stream_finished.is_some();
        let id = event.id.and_then(|id| id.kind);
        if let Some(Kind::Pattern(id)) = &id
            && build.patterns.is_empty()
        {
            build.patterns.clone_from(&id.patterns);
        }
        let Some(payload) = event.payload else { return };
        if let Payload::Configured(_) = payload {
            self.analyzed_ms = build.updated_ms;
        }
        if let Some(id) = &id {
            self.targets.count(build, id, &payload);
        }
        let fits = self.memory.take(&payload, bytes.len());
        build.omitted.oversize_events += u64::from(stored.shortened || !fits);
        if fits {
            self.apply_payload(id, payload);
        }
    }

    fn apply_payload(&mut self, id: Option<Kind>, payload: Payload) {
        let build = Arc::make_mut(&mut self.build);
        match (payload, id) {
            (Payload::Progress(progress), _) => {
                build.log.push(&progress.stderr, self.log_bytes);
                build.log.push(&progress.stdout, self.log_bytes);
            }
            (Payload::Started(started), _) => {
                start(build, started);
                self.targets.select_tests(build);
            }
            (Payload::Finished(finished), _) => finish(build, finished),
            (Payload::OptionsParsed(options), _) => build.explicit_options = options.explicit,
            (Payload::CommandLine(line), _) => {
                set_options(build, line);
                self.targets.select_tests(build);
            }
            (Payload::Metadata(pairs), _) => build.metadata.extend(convert::pairs(pairs)),
            (Payload::WorkspaceStatus(pairs), _) => {
                build.workspace_status.extend(convert::pairs(pairs));
            }
            (Payload::Configuration(configuration), Some(Kind::Configuration(id))) => {
                let proto::Configuration { mnemonic, cpu, is_tool } = configuration;
                build.configurations.insert(id.id, Configuration { mnemonic, cpu, is_tool });
            }
            (Payload::FileSet(set), Some(Kind::FileSet(id))) => {
                build.file_sets.insert(id.id, convert::file_set(set));
            }
            (Payload::Action(action), Some(Kind::Action(id))) if !action.success => {
                build.failed_actions.push(convert::failed_action(id, action));
            }
            (Payload::Metrics(metrics), _) => {
                let metrics = build.metrics.insert(convert::metrics(metrics));
                // Bazel 4 does not report the length of the analysis.
                if metrics.analysis_ms == 0 {
                    metrics.analysis_ms = self.analyzed_ms.saturating_sub(build.start_ms);
                }
                convert::add_logged_metrics(metrics, &build.tool_logs);
            }
            (Payload::ToolLogs(logs), _) => {
                build.tool_logs = convert::file_set(logs).files;
                let metrics = build.metrics.get_or_insert_default();
                convert::add_logged_metrics(metrics, &build.tool_logs);
            }
            (payload, id) => self.targets.list(build, id, payload),
        }
    }
}

fn start(build: &mut Build, started: proto::Started) {
    let start_ms = millis(started.start, started.start_ms);
    if start_ms > 0 {
        build.start_ms = start_ms;
    }
    build.is_call = started.is_call;
    build.version = started.version;
    build.command = started.command;
    build.workspace = started.workspace;
}

fn finish(build: &mut Build, finished: proto::Finished) {
    let exit = finished.exit_code.unwrap_or_default();
    build.outcome = match exit.code {
        0 => Outcome::Passed,
        INTERRUPTED if !build.is_call => Outcome::Cancelled,
        _ if build.is_call && exit.name == INTERRUPTED_NAME => Outcome::Cancelled,
        _ => Outcome::Failed,
    };
    build.exit_code = Some(exit.code);
    build.exit_name = exit.name;
    build.call_output = convert::files(finished.call_output);
    build.failure = finished.failure.unwrap_or_default().message;
    let finish_ms = millis(finished.finish, finished.finish_ms);
    build.finish_ms = Some(if finish_ms > 0 { finish_ms } else { build.updated_ms });
}

fn set_options(build: &mut Build, line: proto::CommandLine) {
    for section in line.sections {
        build.arguments.extend(section.words.unwrap_or_default().words);
        let startup = section.label == "startup options";
        for flag in section.flags.unwrap_or_default().flags {
            let proto::command_line::Flag { name, value, source } = flag;
            if name == "remote_instance_name" {
                build.instance.clone_from(&value);
            }
            if let ("client_env", Some((name, value))) = (name.as_str(), value.split_once('=')) {
                build.environment.insert(name.to_owned(), value.to_owned());
            } else {
                build.options.push(BuildOption { name, value, source, startup });
            }
        }
    }
}
