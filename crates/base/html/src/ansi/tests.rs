//! Tests that terminal output becomes the text and classes that a terminal would show, and that no
//! input yields markup.

use maud::ToHtml;
use proptest::prelude::*;

use super::*;

#[test]
fn shows_what_a_terminal_shows_at_the_end() {
    let cases: [(&[u8], &str); 11] = [
        (b"", ""),
        (b"a\r\n\r\nb", "a\n\nb\n"),
        (b" 10%\r100%\n", "100%\n"),
        (b"abcd\rx", "xbcd\n"),
        (b"ab\x08c", "ac\n"),
        (b"kept\n[1/2]\n  cc\n\r\x1b[1A\x1b[K\r\x1b[1A\x1b[Kdone\n", "kept\ndone\n"),
        (b"a\nb\nc\x1b[1F\x1b[Jd", "a\nd\n"),
        (b"kept\n\x1b[2J\x1b[Hnew", "kept\nnew\n"),
        (b"\x1b]8;;http://example.com\x1b\\text\x1b]8;;\x1b\\", "text\n"),
        (b"a\x1b]never ends\nb", "a\nb\n"),
        (b"caf\xe9 \xc3\xa9", "caf\u{fffd} \u{e9}\n"),
    ];
    for (output, text) in cases {
        assert_eq!(parse(output).text(), text, "{}", output.escape_ascii());
    }
}

#[test]
fn styles_become_classes_and_continue_on_the_next_line() {
    assert_eq!(
        tail(b"\x1b[1;31ma\n<b>\x1b[m c", 1).into_string(),
        "<pre class=\"term\"><span class=\"t-bold t-red\">&lt;b&gt;</span> c\n</pre>"
    );
    // The last one sets an underline colour (`58;5;1`), which is skipped, and then green.
    for green in ["92", "38;5;46", "38;2;1;200;4", "38:2::1:200:4", "38:5:2", "58;5;1;32"] {
        let screen = parse(format!("\x1b[{green}mx").as_bytes());
        assert_eq!(
            screen.line(0).unwrap().to_html().into_string(),
            "<span class=\"t-green\">x</span>"
        );
    }
}

#[test]
fn wraps_long_lines_without_losing_text() {
    let screen = parse(&[b'x'; MAX_COLUMNS + 3]);
    assert_eq!(screen.lines().map(|line| line.text().len()).collect::<Vec<_>>(), [MAX_COLUMNS, 3]);
}

fn any_output() -> impl Strategy<Value = Vec<u8>> {
    let piece = prop_oneof![
        "\x1b\\[[0-9;:]{0,6}[mmA-K]|[\r\n\x08\t]|[a<>&\"é]{1,5}".prop_map(String::into_bytes),
        prop::collection::vec(any::<u8>(), 0..3),
    ];
    prop::collection::vec(piece, 0..60).prop_map(|pieces| pieces.concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_output_stays_text(output in any_output()) {
        let screen = parse(&output);
        prop_assert!(screen.text().len() <= 4 * output.len());
        for line in screen.lines() {
            prop_assert_eq!(line.spans().map(|span| span.0).collect::<String>(), line.text());
            prop_assert!(line.text().chars().all(|c| c == '\t' || !c.is_control()));
            let styled = line.spans().filter(|span| span.1.classes().next().is_some()).count();
            prop_assert_eq!(line.to_html().into_string().matches('<').count(), 2 * styled);
        }
    }

    #[test]
    fn erased_progress_lines_leave_no_trace(steps in prop::collection::vec(0..5usize, 0..300)) {
        let mut output = String::new();
        let mut expected = String::new();
        for (number, height) in steps.into_iter().enumerate() {
            output += &"progress\n".repeat(height);
            output += &"\r\x1b[1A\x1b[K".repeat(height);
            output += &format!("\x1b[32m{number}\x1b[0m\n");
            expected += &format!("{number}\n");
        }
        let screen = parse(output.as_bytes());
        prop_assert_eq!(screen.text(), expected);
    }
}
