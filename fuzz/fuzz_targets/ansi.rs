//! Any terminal output becomes text of proportional size, with no markup but spans.
#![no_main]

use bbb_html::ansi;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|output: &[u8]| {
    let screen = ansi::parse(output);
    assert!(screen.text().len() <= 4 * output.len());
    let mut styled = 0;
    for line in screen.lines() {
        assert_eq!(line.spans().map(|span| span.0).collect::<String>(), line.text());
        assert!(line.text().chars().all(|c| c == '\t' || !c.is_control()));
        styled += line.spans().filter(|span| span.1.classes().next().is_some()).count();
    }
    assert_eq!(ansi::block(output).into_string().matches('<').count(), 2 + 2 * styled);
});
