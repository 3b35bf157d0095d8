//! Any text can be read as a `MODULE.bazel`, and comments contain no calls.

#![no_main]

use bbb_textfile::Starlark;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    for call in Starlark::new(text).calls("bazel_dep") {
        let name = call.string("name").unwrap_or_default();
        assert!(name.is_empty() || call.strings().any(|it| it == name));
    }
    let commented = format!("#{}\nbazel_dep(name = 'last')", text.replace('\n', "\n#"));
    let file = Starlark::new(&commented);
    assert!(file.calls("bazel_dep").map(|call| call.string("name")).eq([Some("last")]));
});
