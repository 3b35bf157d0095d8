//! Any bytes can be read as a Bazel profile, as a `test.xml`, as an execution log and as the output
//! of a failed command, or as the path of an output.
#![no_main]

use bbb_action_diff::{ExecutionLog, buck2_target};
use bbb_build_events::{FirstError, Profile, TestReport};
use bbb_digest::Function;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|file: &[u8]| {
    let profile = Profile::read(file);
    for spans in [&profile.spans, &profile.phases, &profile.critical_path] {
        assert!(spans.is_sorted_by_key(|span| span.start_us));
    }
    assert!(TestReport::read(file).cases.len() <= file.len() / "<error/>".len());
    assert!(ExecutionLog::read(file, Function::Sha256, 1 << 20).memory_bytes() < 64 << 20);
    let output = String::from_utf8_lossy(file);
    assert!(buck2_target(&format!("buck-out/v2/art/{output}")).is_none() || output.contains("__/"));
    if let Some(error) = FirstError::find(&output) {
        assert!(error.start <= error.line && error.line < output.lines().count());
    }
});
