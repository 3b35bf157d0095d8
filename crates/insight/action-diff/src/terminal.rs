//! Explanations and diffs as text for a terminal, as `why` prints them. Control characters are
//! escaped, so that a file cannot send commands to the terminal.

use std::fmt::{self, Display, Formatter, Write as _};

use crate::action_diff::ActionDiff;
use crate::explanation::Explanation;
use crate::text_diff::{DiffLine, LineKind, TextDiff};
use crate::tree::TreeNode;
use crate::tree_diff::TreeDiff;
use crate::whitespace::trailing_whitespace;

/// Displays text with its control characters escaped.
#[derive(Clone, Copy, Debug)]
pub struct Printable<'a>(pub &'a str);

impl Display for Printable<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.0.chars().try_for_each(|c| {
            if c.is_control() && c != '\t' { c.escape_default().fmt(f) } else { f.write_char(c) }
        })
    }
}

impl Display for Explanation {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", Printable(&self.sentence))?;
        if let Some(build) = &self.earlier_build {
            let origin = build.origin();
            writeln!(f, "Earlier build:  {}{}", Printable(&build.id), Printable(&origin))?;
        }
        for cause in &self.causes {
            writeln!(f, "Root cause:     {}", Printable(&cause.clause()))?;
        }
        self.diff.iter().try_for_each(|diff| diff.fmt(f))
    }
}

impl Display for ActionDiff {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "Earlier action: {}", self.before)?;
        for (title, changes) in [
            ("platform", &self.platform),
            ("environment", &self.environment),
            ("settings", &self.settings),
        ] {
            if !changes.is_empty() {
                writeln!(f, "\n{title}")?;
            }
            for change in changes {
                for (sign, value) in [('-', &change.before), ('+', &change.after)] {
                    if let Some(value) = value {
                        write!(f, "  {sign} {}={}", Printable(&change.name), Printable(value))?;
                        end_line(f, &trailing_whitespace(value).unwrap_or_default())?;
                    }
                }
            }
        }
        for (title, lines) in [("arguments", &self.arguments), ("outputs", &self.outputs)] {
            if !lines.is_empty() {
                writeln!(f, "\n{title}")?;
                write_lines(f, lines)?;
            }
        }
        self.inputs.fmt(f)
    }
}

impl Display for TreeDiff {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for change in &self.changes {
            writeln!(f, "\n{} {}", Printable(&change.path), change.verb())?;
            if let Some(TextDiff::Lines(lines)) = &change.text {
                write_lines(f, lines)?;
                continue;
            }
            for (sign, node) in [('-', &change.before), ('+', &change.after)] {
                if let Some(TreeNode::Symlink { target }) = node {
                    writeln!(f, "  {sign} link to {}", Printable(target))?;
                } else if let Some(digest) = node.as_ref().and_then(TreeNode::digest) {
                    writeln!(f, "  {sign} {digest}")?;
                }
            }
        }
        if self.truncated {
            writeln!(f, "\nFurther differences are not shown.")?;
        }
        Ok(())
    }
}

fn write_lines(f: &mut Formatter<'_>, lines: &[DiffLine]) -> fmt::Result {
    lines.iter().try_for_each(|line| {
        let sign = match line.kind {
            LineKind::Header => '@',
            LineKind::Same => ' ',
            LineKind::Removed => '-',
            LineKind::Added => '+',
        };
        write!(f, "  {sign} {}", Printable(&line.text))?;
        end_line(f, &line.note)
    })
}

fn end_line(f: &mut Formatter<'_>, note: &str) -> fmt::Result {
    if note.is_empty() { writeln!(f) } else { writeln!(f, "  [{note}]") }
}
