//! Converts a worker's runners to and from protobuf, for its reports and the scheduler's snapshots.

use bbb_scheduler::{MAX_RUNNERS, RunnerState};

use crate::proto;

/// An external worker chooses what it reports, and every snapshot repeats that. The limit leaves
/// room for 512 busy runners beside the idle ones.
const MAX_REPORTED: usize = MAX_RUNNERS + 512;
const MAX_TEXT_BYTES: usize = 512;

impl From<Vec<RunnerState>> for proto::Runners {
    fn from(runners: Vec<RunnerState>) -> Self {
        let write = |runner: RunnerState| proto::Runner {
            key: runner.key,
            job_key: runner.job_key,
            job_calls: runner.job_calls,
            is_held: runner.is_held,
            is_of_ci: runner.is_of_ci,
            delays_stop: runner.delays_stop,
            identity: runner.identity,
            repository: runner.repository,
            image: runner.image,
            is_busy: runner.is_busy,
            memory_bytes: runner.memory_bytes,
            disk_bytes: runner.disk_bytes,
            called_ms: runner.called_ms,
            invocation: runner.invocation,
        };
        Self { runners: runners.into_iter().map(write).collect() }
    }
}

impl From<proto::Runners> for Vec<RunnerState> {
    fn from(mut message: proto::Runners) -> Self {
        if message.runners.len() > MAX_REPORTED {
            // The scheduler places calls by the idle ones.
            message.runners.sort_by_key(|runner| runner.is_busy);
        }
        let cut = |text: String| text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned();
        let read = |runner: proto::Runner| RunnerState {
            key: runner.key,
            job_key: runner.job_key,
            job_calls: runner.job_calls,
            is_held: runner.is_held,
            is_of_ci: runner.is_of_ci,
            delays_stop: runner.delays_stop,
            identity: cut(runner.identity),
            repository: cut(runner.repository),
            image: cut(runner.image),
            is_busy: runner.is_busy,
            memory_bytes: runner.memory_bytes,
            disk_bytes: runner.disk_bytes,
            called_ms: runner.called_ms,
            invocation: cut(runner.invocation),
        };
        message.runners.into_iter().take(MAX_REPORTED).map(read).collect()
    }
}
