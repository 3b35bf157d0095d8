//! Reads `test.xml`, the JUnit-style report of one test attempt, for the pages of tests.
//!
//! The format has no specification. This reader takes every `testcase` element at any depth, and
//! expands only character references and the five predefined entities.

use std::borrow::Cow;

use quick_xml::{
    Reader,
    escape::unescape,
    events::{BytesStart, Event},
};
use serde::Serialize;

/// How much of a report is read.
const MAX_REPORT_BYTES: usize = 32 << 20;
/// How many cases are listed that failed, and how many that did not.
const MAX_CASES: usize = 10_000;
/// The longest name, message or stack trace. A longer one loses its middle.
const MAX_TEXT_BYTES: usize = 16 << 10;
/// The longest name of a suite, which every case copies.
const MAX_SUITE_BYTES: usize = 256;
/// The name of the case that stands for an error outside of any case, such as a failed import.
const SUITE_ERROR: &str = "(suite)";

/// The cases of one test attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TestReport {
    /// The cases, in the file's order.
    pub cases: Vec<TestCase>,
    /// Cases beyond the limit of the list.
    pub omitted_cases: u64,
    /// Why the file was not read to its end. The cases up to there are listed.
    pub error: Option<String>,
}

/// One test case.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TestCase {
    /// The class, or else the name of the suite.
    pub suite: String,
    /// The attribute `name`, or `(suite)` for an error outside of any case.
    pub name: String,
    /// The result, from the case's child elements or its attributes.
    pub status: CaseStatus,
    /// How long it ran.
    pub duration_ms: u64,
    /// The first message of a case that did not pass.
    pub message: String,
    /// The text of its failures, usually stack traces.
    pub details: String,
}

/// The result of a test case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CaseStatus {
    /// The report notes no failure, error or skip.
    #[default]
    Passed,
    /// An assertion failed or an error occurred.
    Failed,
    /// Skipped or disabled.
    Skipped,
    /// Failed, then passed when the test framework ran it again.
    Flaky,
}

impl TestReport {
    /// Reads a report. This blocks, for a time linear in the size of `xml`.
    pub fn read(xml: &[u8]) -> Self {
        let text = decoded(&xml[..xml.len().min(MAX_REPORT_BYTES)]);
        let mut reader = Reader::from_str(&text);
        reader.config_mut().expand_empty_elements = true;
        reader.config_mut().allow_dangling_amp = true;
        let mut parser = Parser::default();
        let mut error = loop {
            match reader.read_event() {
                Ok(Event::Eof) => break (parser.depth > 0).then(|| "the file ends early".into()),
                Ok(event) => parser.accept(event),
                Err(error) => break Some(clipped(error.to_string())),
            }
        };
        if xml.len() > MAX_REPORT_BYTES {
            error = Some(format!("only the first {} MiB are read", MAX_REPORT_BYTES >> 20));
        }
        Self { error, ..parser.report }
    }

    /// The only case of a report that Bazel wrote for a test without one. Its message has the exit
    /// code.
    pub fn placeholder(&self) -> Option<&TestCase> {
        let [case] = &self.cases[..] else { return None };
        (case.name == case.suite && case.details.is_empty()).then_some(case)
    }
}

#[derive(Default)]
struct Parser {
    report: TestReport,
    /// How many failed or flaky cases are listed.
    failed: usize,
    /// How many other cases are listed.
    others: usize,
    depth: usize,
    /// The names of the open suites.
    suites: Vec<String>,
    /// The open case, and the depth of its element.
    case: Option<(TestCase, usize)>,
    /// The depth of the open element whose text belongs to the details.
    details_depth: Option<usize>,
}

impl Parser {
    fn accept(&mut self, event: Event<'_>) {
        match event {
            Event::Start(element) => self.start(&element),
            Event::End(element) => self.end(element.local_name().as_ref()),
            Event::Text(text) => self.text(&text),
            Event::CData(text) => self.text(&text),
            Event::GeneralRef(name) => self.text(&unescaped(&["&", &*name, ";"].concat())),
            _ => {}
        }
    }

    fn start(&mut self, element: &BytesStart<'_>) {
        self.depth += 1;
        let suite = self.suites.last().map_or("", String::as_str);
        match element.local_name().as_ref() {
            "testsuite" => {
                let name = attribute(element, "name");
                self.suites.push(name[..name.floor_char_boundary(MAX_SUITE_BYTES)].to_owned());
            }
            "testcase" => self.case = Some((case(element, suite), self.depth)),
            "failure" | "error" => {
                self.case.get_or_insert_with(|| {
                    let name = SUITE_ERROR.to_owned();
                    (TestCase { suite: suite.to_owned(), name, ..TestCase::default() }, self.depth)
                });
                self.result(element, CaseStatus::Failed);
            }
            // Maven Surefire and Gradle write these for a case that passed in the end.
            "flakyFailure" | "flakyError" => self.result(element, CaseStatus::Flaky),
            "skipped" => self.result(element, CaseStatus::Skipped),
            "system-out" | "system-err" => self.details_depth = None,
            _ => {}
        }
    }

    fn result(&mut self, element: &BytesStart<'_>, status: CaseStatus) {
        let Some((case, _)) = &mut self.case else { return };
        if case.status != CaseStatus::Failed {
            case.status = status;
        }
        if case.message.is_empty() {
            case.message = attribute(element, "message");
        }
        if !case.details.is_empty() {
            case.details.push('\n');
        }
        self.details_depth = Some(self.depth);
    }

    fn end(&mut self, name: &str) {
        let depth = self.depth;
        self.depth = depth.saturating_sub(1);
        self.details_depth.take_if(|opened| *opened == depth);
        if name == "testsuite" {
            self.suites.pop();
        }
        let Some((mut case, _)) = self.case.take_if(|(_, opened)| *opened == depth) else { return };
        case.details = clipped(case.details);
        let failed = matches!(case.status, CaseStatus::Failed | CaseStatus::Flaky);
        let listed = if failed { &mut self.failed } else { &mut self.others };
        if *listed < MAX_CASES {
            *listed += 1;
            self.report.cases.push(case);
        } else {
            self.report.omitted_cases += 1;
        }
    }

    fn text(&mut self, text: &str) {
        if let Some((case, _)) = self.case.as_mut().filter(|_| self.details_depth.is_some()) {
            case.details.push_str(text);
        }
    }
}

fn case(element: &BytesStart<'_>, suite: &str) -> TestCase {
    let class = attribute(element, "classname");
    // GoogleTest and CTest state a result in attributes.
    let status = match (&*attribute(element, "status"), &*attribute(element, "result")) {
        ("notrun" | "disabled" | "skipped", _) | (_, "skipped" | "suppressed") => {
            CaseStatus::Skipped
        }
        ("fail" | "failed", _) => CaseStatus::Failed,
        _ => CaseStatus::Passed,
    };
    TestCase {
        suite: if class.is_empty() { suite.to_owned() } else { class },
        name: attribute(element, "name"),
        status,
        duration_ms: (seconds(&attribute(element, "time")) * 1e3).round() as u64,
        ..TestCase::default()
    }
}

/// Some frameworks write times in their locale. The last mark is taken as the decimal one.
fn seconds(text: &str) -> f64 {
    let (whole, fraction) = text.trim().rsplit_once(['.', ',']).unwrap_or((text.trim(), ""));
    let whole = whole.replace(['.', ','], "");
    let number = if fraction.is_empty() { whole } else { format!("{whole}.{fraction}") };
    number.parse().unwrap_or(0.0)
}

/// Reads UTF-16 by its byte order mark, ISO 8859-1 by the declaration, and all else as UTF-8.
fn decoded(xml: &[u8]) -> Cow<'_, str> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<_> = bytes.as_chunks().0.iter().copied().map(unit).collect();
        String::from_utf16_lossy(&units).into()
    };
    let declaration = xml.split(|&byte| byte == b'>').next().unwrap_or_default();
    let declares = |name: &&str| {
        declaration.starts_with(b"<?xml")
            && declaration
                .windows(name.len())
                .any(|part| part.eq_ignore_ascii_case(name.as_bytes()))
    };
    match xml {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ if ["8859-1", "latin1", "1252"].iter().any(declares) => {
            xml.iter().copied().map(char::from).collect()
        }
        _ => String::from_utf8_lossy(xml),
    }
}

fn attribute(element: &BytesStart<'_>, name: &str) -> String {
    let found = element.try_get_attribute(name).ok().flatten();
    found.map(|attribute| clipped(unescaped(&attribute.value))).unwrap_or_default()
}

/// Expands each reference by itself, so that an invalid one stays as text and spoils no other.
fn unescaped(raw: &str) -> String {
    let mut text = String::with_capacity(raw.len());
    for piece in raw.split_inclusive(';') {
        let (plain, reference) = piece.split_at(piece.rfind('&').unwrap_or(0));
        text.push_str(plain);
        text.push_str(unescape(reference).as_deref().unwrap_or(reference));
    }
    text
}

/// Keeps both ends: Python puts the exception last, and Java the root cause.
fn clipped(text: String) -> String {
    if text.len() <= MAX_TEXT_BYTES {
        return text;
    }
    let head = &text[..text.floor_char_boundary(MAX_TEXT_BYTES / 2)];
    let tail = &text[text.ceil_char_boundary(text.len() - MAX_TEXT_BYTES / 2)..];
    // Redaction would not recognize a part of a secret, so no word is cut.
    let head = head.rsplit_once('\n').or(head.rsplit_once(' ')).map_or(head, |(kept, _)| kept);
    let tail = tail.split_once('\n').or(tail.split_once(' ')).map_or(tail, |(_, kept)| kept);
    format!("{head}\n…\n{tail}")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const REPORT: &str = r#"<testsuites><testsuite name="math">
        <testcase name="adds" time="0.25"><system-out>noise</system-out></testcase>
        <testcase name="a &lt; b" classname="Order">
          <failure message="no&#10;way">1 &gt; <![CDATA[<2>]]> &own;</failure><error>more</error>
        </testcase>
        <testcase name="later"><skipped/></testcase><testcase name="off" status="notrun"/>
        </testsuite></testsuites>"#;

    #[test]
    fn reads_cases_with_their_failures() {
        use CaseStatus::{Failed, Passed, Skipped};
        let TestReport { cases, error, .. } = TestReport::read(REPORT.as_bytes());
        assert_eq!(error, None);
        let statuses: Vec<_> = cases.iter().map(|case| case.status).collect();
        assert_eq!(statuses, [Passed, Failed, Skipped, Skipped]);
        assert_eq!((&*cases[0].suite, cases[0].duration_ms, &*cases[0].details), ("math", 250, ""));
        assert_eq!((&*cases[1].suite, &*cases[1].name), ("Order", "a < b"));
        assert_eq!((&*cases[1].message, &*cases[1].details), ("no\nway", "1 > <2> &own;\nmore"));
    }

    fn cases_of(body: &str) -> Vec<TestCase> {
        TestReport::read(format!("<testsuite name='outer'>{body}</testsuite>").as_bytes()).cases
    }

    #[test]
    fn keeps_suite_errors_and_flaky_and_disabled_cases() {
        let cases = cases_of(
            "<testsuite name='inner'><error message='no module'>ImportError</error></testsuite>\
             <testcase name='a'><flakyFailure message='was true'><stackTrace>at A</stackTrace>\
             <system-out>noise</system-out></flakyFailure></testcase>\
             <testcase name='b' status='disabled'/>",
        );
        let found: Vec<_> = (cases.iter())
            .map(|case| (&*case.suite, &*case.name, case.status, &*case.message, &*case.details))
            .collect();
        let expected = [
            ("inner", SUITE_ERROR, CaseStatus::Failed, "no module", "ImportError"),
            ("outer", "a", CaseStatus::Flaky, "was true", "at A"),
            ("outer", "b", CaseStatus::Skipped, "", ""),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn a_long_trace_keeps_both_ends() {
        let frames = "  at frame\n".repeat(MAX_TEXT_BYTES);
        let cases = cases_of(&format!("<testcase><error>first\n{frames}last</error></testcase>"));
        let details = &cases[0].details;
        assert!(details.starts_with("first\n") && details.ends_with("\nlast"));
        assert!(details.contains("frame\n…\n  at") && details.len() < MAX_TEXT_BYTES + 8);
    }

    #[test]
    fn reads_local_times_encodings_and_invalid_references() {
        assert_eq!(
            ["1,024.5", "1.024,5", "0,25", "3", "1e-3", ""].map(seconds),
            [1024.5, 1024.5, 0.25, 3.0, 0.001, 0.0]
        );
        assert_eq!(unescaped("&quot;a & b&#0;&quot;"), "\"a & b&#0;\"");
        let latin = b"<?xml version='1.0' encoding='ISO-8859-1'?><testcase name='gr\xf6\xdfe'/>";
        let utf16 = "\u{feff}<testcase name='größe'/>".encode_utf16().flat_map(u16::to_le_bytes);
        for xml in [latin.to_vec(), utf16.collect()] {
            assert_eq!(TestReport::read(&xml).cases[0].name, "größe");
        }
    }

    #[test]
    fn lists_a_failure_after_too_many_passes() {
        let xml = "<testcase/>".repeat(MAX_CASES + 5) + "<testcase><failure/></testcase>";
        let report = TestReport::read(xml.as_bytes());
        assert_eq!((report.omitted_cases, report.cases[MAX_CASES].status), (5, CaseStatus::Failed));
    }

    proptest! {
        #[test]
        fn a_cut_file_gives_its_first_cases_and_an_error(length in 1..REPORT.len()) {
            let cut = TestReport::read(&REPORT.as_bytes()[..length]);
            prop_assert!(TestReport::read(REPORT.as_bytes()).cases.starts_with(&cut.cases));
            prop_assert!(cut.error.is_some());
        }
    }
}
