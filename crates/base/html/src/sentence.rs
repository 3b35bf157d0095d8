//! A sentence with names in it, as plain text, HTML and JSON.

use std::fmt::{self, Display};

use maud::{Output, ToHtml, html};
use serde::{Serialize, Serializer};

/// Fixed wording and user-supplied names, kept apart so that each output format can quote the
/// names.
#[derive(Clone, Debug, Default)]
pub struct Sentence(Vec<SentencePart>);

#[derive(Clone, Debug)]
enum SentencePart {
    Words(String),
    Name(String),
}

impl Sentence {
    /// A sentence that begins with fixed wording.
    pub fn new(words: impl Display) -> Self {
        Self::default().words(words)
    }

    /// Appends fixed wording, which must include its surrounding spaces.
    pub fn words(mut self, words: impl Display) -> Self {
        self.0.push(SentencePart::Words(words.to_string()));
        self
    }

    /// Appends a label, path, branch or other text that came from a user.
    pub fn name(mut self, name: impl Display) -> Self {
        self.0.push(SentencePart::Name(name.to_string()));
        self
    }

    /// The text, with its wording escaped by `escape` and its names quoted by `quote`.
    pub fn encode(&self, escape: fn(&str) -> String, quote: fn(&str) -> String) -> String {
        let part = |part: &SentencePart| match part {
            SentencePart::Words(words) => escape(words),
            SentencePart::Name(name) => quote(name),
        };
        self.0.iter().map(part).collect()
    }
}

impl Display for Sentence {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(SentencePart::Words(text) | SentencePart::Name(text))| {
            formatter.write_str(text)
        })
    }
}

impl Serialize for Sentence {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl ToHtml for Sentence {
    fn append_html_to(&self, output: &mut Output) {
        output.push(html! { @for part in &self.0 { @match part {
            SentencePart::Words(words) => (words),
            SentencePart::Name(name) => code { (name) },
        } } });
    }
}
