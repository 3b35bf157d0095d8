//! Any bytes can be read as a Bazel profile, as a `test.xml` and as the output of a failed command.
#![no_main]

use bbb_events::{FirstError, Profile, TestReport};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|file: &[u8]| {
    let profile = Profile::read(file);
    for spans in [&profile.spans, &profile.phases, &profile.critical_path] {
        assert!(spans.is_sorted_by_key(|span| span.start_us));
    }
    assert!(TestReport::read(file).cases.len() <= file.len() / "<error/>".len());
    let output = String::from_utf8_lossy(file);
    if let Some(error) = FirstError::find(&output) {
        assert!(error.start <= error.line && error.line < output.lines().count());
    }
});
