//! Converts a worker's runners to and from protobuf, for its reports and the scheduler's snapshots.

use bbb_scheduler::RunnerState;

use crate::proto;

/// An external worker chooses what it reports, and every snapshot repeats that.
const MAX_REPORTED: usize = 256;
const MAX_TEXT_BYTES: usize = 512;

impl From<Vec<RunnerState>> for proto::Runners {
    fn from(runners: Vec<RunnerState>) -> Self {
        let write = |runner: RunnerState| proto::Runner {
            key: runner.key,
            identity: runner.identity,
            repository: runner.repository,
            image: runner.image,
            is_busy: runner.is_busy,
            memory_bytes: runner.memory_bytes,
            called_ms: runner.called_ms,
            invocation: runner.invocation,
        };
        Self { runners: runners.into_iter().map(write).collect() }
    }
}

impl From<proto::Runners> for Vec<RunnerState> {
    fn from(message: proto::Runners) -> Self {
        let cut = |text: String| text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned();
        let read = |runner: proto::Runner| RunnerState {
            key: runner.key,
            identity: cut(runner.identity),
            repository: cut(runner.repository),
            image: cut(runner.image),
            is_busy: runner.is_busy,
            memory_bytes: runner.memory_bytes,
            called_ms: runner.called_ms,
            invocation: cut(runner.invocation),
        };
        message.runners.into_iter().take(MAX_REPORTED).map(read).collect()
    }
}
