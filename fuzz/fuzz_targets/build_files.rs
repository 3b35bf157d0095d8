//! Any bytes can be read as a Bazel profile and as a `test.xml`.
#![no_main]

use bbb_events::{Profile, TestReport};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|file: &[u8]| {
    let profile = Profile::read(file);
    for spans in [&profile.spans, &profile.phases, &profile.critical_path] {
        assert!(spans.is_sorted_by_key(|span| span.start_us));
    }
    assert!(TestReport::read(file).cases.len() <= file.len() / "<testcase/>".len());
});
