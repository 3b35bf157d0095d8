//! What a worker says about an execution besides its result, and who gets to read it.

/// One line about an execution, in lowercase words for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Note {
    /// Why the action has failed, or lacks an output. It goes to the client, and into the headline
    /// of the failure.
    Cause(String),
    /// How the command ran. Beside a failure it would read as the cause, and Bazel would copy it
    /// into `test.log`. So it is among the facts on the failure's pages, and only the client of an
    /// action that has passed gets it.
    Circumstance(String),
}

/// The notes of an execution, one on each line.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    pub(crate) causes: String,
    pub(crate) circumstances: String,
}

impl Notes {
    /// Sorts `notes` by their kind, and applies `mask` to each.
    pub(crate) fn of(notes: impl Iterator<Item = Note>, mask: impl Fn(&str) -> String) -> Self {
        let mut sorted = Self::default();
        for note in notes {
            match note {
                Note::Cause(text) => add_line(&mut sorted.causes, &mask(&text)),
                Note::Circumstance(text) => add_line(&mut sorted.circumstances, &mask(&text)),
            }
        }
        sorted
    }
}

/// Appends `line` to `lines`, unless it is empty.
pub(crate) fn add_line(lines: &mut String, line: &str) {
    if !lines.is_empty() && !line.is_empty() {
        lines.push('\n');
    }
    lines.push_str(line);
}
