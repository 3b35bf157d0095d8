//! [`Url`] builds the web UI's links and reads query parameters. It percent-encodes segments and
//! parameters, and never names another host, so user input is safe in links and redirects.

use std::fmt::{self, Display};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// Dots are encoded too, so that a name that ends in `.json` does not select the JSON form.
const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');
const QUERY: &AsciiSet = &SEGMENT.remove(b'.').remove(b'/').remove(b':').remove(b'@');

/// A path on this server with query parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    path: String,
    query: Vec<(String, String)>,
}

impl Url {
    /// Parses an encoded path with an optional query. The result never names another host.
    pub fn new(encoded: &str) -> Self {
        let (path, query) = encoded.split_once('?').unwrap_or((encoded, ""));
        let path: String = path.chars().filter(char::is_ascii_graphic).collect();
        Self {
            path: format!("/{}", path.trim_start_matches(['/', '\\'])),
            query: serde_urlencoded::from_str(query).unwrap_or_default(),
        }
    }

    /// Appends one path segment.
    pub fn join(&self, segment: impl Display) -> Self {
        let segment = segment.to_string();
        let parent = self.path.trim_end_matches('/');
        let path = format!("{parent}/{}", utf8_percent_encode(&segment, SEGMENT));
        Self { path, query: self.query.clone() }
    }

    /// Sets a parameter. An empty value removes it.
    pub fn with(&self, name: &str, value: impl Display) -> Self {
        let mut url = self.without(name);
        let value = value.to_string();
        if !value.is_empty() {
            url.query.push((name.to_owned(), value));
        }
        url
    }

    /// Removes a parameter.
    pub fn without(&self, name: &str) -> Self {
        let mut url = self.clone();
        url.query.retain(|(key, _)| key != name);
        url
    }

    /// A parameter without surrounding spaces, unless it is absent or blank.
    pub fn get(&self, name: &str) -> Option<&str> {
        let (_, value) = self.query.iter().rfind(|(key, _)| key == name)?;
        Some(value.trim()).filter(|value| !value.is_empty())
    }

    /// The encoded path.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// The address of the same content as JSON.
    pub fn json(&self) -> Self {
        let stem = if self.path == "/" { "/index" } else { &self.path };
        Self { path: format!("{stem}.json"), query: self.query.clone() }
    }
}

impl Display for Url {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.path)?;
        for (index, (name, value)) in self.query.iter().enumerate() {
            let separator = if index == 0 { '?' } else { '&' };
            let name = utf8_percent_encode(name, QUERY);
            write!(out, "{separator}{name}={}", utf8_percent_encode(value, QUERY))?;
        }
        Ok(())
    }
}

impl maud::ToHtml for Url {
    fn append_html_to(&self, output: &mut maud::Output) {
        output.push(maud::display(self));
    }
}

impl serde::Serialize for Url {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_segments_and_parameters() {
        let url = Url::new("/i").join("a/b.json").with("label", "//a:b&c=#+ d");
        assert_eq!(url.to_string(), "/i/a%2Fb%2Ejson?label=//a:b%26c%3D%23%2B%20d");
        assert_eq!(Url::new(&url.to_string()), url);
    }

    #[test]
    fn never_names_another_host() {
        for text in ["//a.invalid", "/\\a.invalid", "/\t/a.invalid", " //a.invalid"] {
            assert_eq!(Url::new(text).to_string(), "/a.invalid");
        }
    }
}
