//! Reads `test.xml`, the JUnit-style report of one test attempt.
//!
//! The format has no specification. This reader takes every `testcase` element at any depth, and
//! expands only character references and the five predefined entities.

use std::io::BufRead;

use quick_xml::{
    Reader,
    escape::unescape,
    events::{BytesStart, Event},
};
use serde::Serialize;

/// How much of a report is read.
const MAX_REPORT_BYTES: u64 = 32 << 20;
/// How many cases are listed that failed, and how many that did not.
const MAX_CASES: usize = 10_000;
/// The longest name, message or stack trace.
const MAX_TEXT_BYTES: usize = 16 << 10;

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
    /// The name.
    pub name: String,
    /// The result.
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
    /// Passed.
    #[default]
    Passed,
    /// An assertion failed or an error occurred.
    Failed,
    /// Skipped or disabled.
    Skipped,
}

impl TestReport {
    /// Reads a report. This blocks, for a time linear in the size of `xml`.
    pub fn read(xml: impl BufRead) -> Self {
        let mut reader = Reader::from_reader(xml.take(MAX_REPORT_BYTES));
        reader.config_mut().expand_empty_elements = true;
        reader.config_mut().allow_dangling_amp = true;
        let mut parser = Parser::default();
        let mut buffer = Vec::new();
        let mut error = loop {
            buffer.clear();
            match reader.read_event_into(&mut buffer) {
                Ok(Event::Eof) => break (parser.depth > 0).then(|| "the file ends early".into()),
                Ok(event) => parser.accept(event),
                Err(error) => break Some(clipped(&error.to_string())),
            }
        };
        if reader.get_ref().limit() == 0 {
            error = Some(format!("only the first {} MiB are read", MAX_REPORT_BYTES >> 20));
        }
        Self { error, ..parser.report }
    }
}

#[derive(Default)]
struct Parser {
    report: TestReport,
    failed: usize,
    others: usize,
    depth: usize,
    suite: String,
    case: Option<TestCase>,
    in_details: bool,
}

impl Parser {
    fn accept(&mut self, event: Event<'_>) {
        match event {
            Event::Start(element) => self.start(&element),
            Event::End(element) => self.end(element.local_name().as_ref()),
            Event::Text(text) => self.text(&String::from_utf8_lossy(&text)),
            Event::CData(text) => self.text(&String::from_utf8_lossy(&text)),
            Event::GeneralRef(name) => self.text(&unescaped(&[b"&", &*name, b";"].concat())),
            _ => {}
        }
    }

    fn start(&mut self, element: &BytesStart<'_>) {
        self.depth += 1;
        match (element.local_name().as_ref(), &mut self.case) {
            (b"testsuite", _) => {
                self.suite = attribute(element, "name");
                // Every case holds a copy.
                self.suite.truncate(self.suite.floor_char_boundary(256));
            }
            (b"testcase", _) => self.case = Some(case(element, &self.suite)),
            (kind @ (b"failure" | b"error" | b"skipped"), Some(case)) => {
                let failed = kind != b"skipped" || case.status == CaseStatus::Failed;
                case.status = if failed { CaseStatus::Failed } else { CaseStatus::Skipped };
                if case.message.is_empty() {
                    case.message = attribute(element, "message");
                }
                self.in_details = true;
                if !case.details.is_empty() {
                    self.text("\n");
                }
            }
            _ => {}
        }
    }

    fn end(&mut self, name: &[u8]) {
        self.depth = self.depth.saturating_sub(1);
        self.in_details = false;
        let Some(case) = self.case.take_if(|_| name == b"testcase") else { return };
        let failed = case.status == CaseStatus::Failed;
        let listed = if failed { &mut self.failed } else { &mut self.others };
        if *listed < MAX_CASES {
            *listed += 1;
            self.report.cases.push(case);
        } else {
            self.report.omitted_cases += 1;
        }
    }

    fn text(&mut self, text: &str) {
        if let Some(case) = self.case.as_mut().filter(|_| self.in_details) {
            let fits = text.floor_char_boundary(MAX_TEXT_BYTES - case.details.len());
            case.details.push_str(&text[..fits]);
        }
    }
}

fn case(element: &BytesStart<'_>, suite: &str) -> TestCase {
    let class = attribute(element, "classname");
    let seconds: f64 = attribute(element, "time").trim().parse().unwrap_or(0.0);
    // GoogleTest marks disabled and skipped cases with attributes.
    let skipped =
        attribute(element, "status") == "notrun" || attribute(element, "result") == "skipped";
    TestCase {
        suite: if class.is_empty() { suite.to_owned() } else { class },
        name: attribute(element, "name"),
        status: if skipped { CaseStatus::Skipped } else { CaseStatus::Passed },
        duration_ms: (seconds * 1e3).round() as u64,
        ..TestCase::default()
    }
}

fn attribute(element: &BytesStart<'_>, name: &str) -> String {
    let found = element.try_get_attribute(name).ok().flatten();
    found.map(|attribute| unescaped(&attribute.value)).unwrap_or_default()
}

fn unescaped(raw: &[u8]) -> String {
    let text = String::from_utf8_lossy(raw);
    clipped(unescape(&text).as_deref().unwrap_or(&text))
}

fn clipped(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned()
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
