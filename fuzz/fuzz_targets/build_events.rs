//! Any requests of the Build Event Service fold to one model, however their bytes arrive.
//!
//! The byte 0xFF separates requests. The input also serves as console output, as an id, as a remote
//! and as a file's URI.
#![no_main]

use bbb_build_events::{CommitLink, File, script};
use bbb_rows::{InvocationAttemptId, spelling};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let requests = || input.split(|byte| *byte == 0xff);
    let build = script::fold(requests(), usize::MAX);
    assert_eq!(build, script::fold(requests(), 3));
    assert_eq!(build.last_event, requests().count() as u64);
    let outputs = build.files(build.targets.iter().flat_map(|target| &target.outputs));
    assert!(outputs.count() <= build.all_files().count());

    let text = String::from_utf8_lossy(input);
    let output = script::encoded("id", [script::progress(&text)]);
    assert!(!script::fold([&*output[0]], usize::MAX).omitted.any());
    assert_eq!(InvocationAttemptId::parse(&text).to_string(), text);
    if let Some(link) = CommitLink::new(&spelling::repository(&text), "abc1234", |_| None) {
        assert!(link.url.starts_with("http") && !link.url.contains(['@', '?', '#', ' ']));
    }
    if let Some((_, digest)) = (File { uri: text.to_string(), ..File::default() }).blob() {
        assert!(text.to_lowercase().contains(digest.hex().as_str()));
    }
});
