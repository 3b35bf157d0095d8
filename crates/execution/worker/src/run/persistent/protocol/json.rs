//! Parses a persistent worker's response in the lenient JSON that Bazel accepts
//! (`JsonWorkerProtocol`, with Gson's lenient reader).
//!
//! Unknown fields are skipped, and numbers and strings stand for each other. Strings may have
//! single quotes or none, and may contain any bytes. There may be comments, `=` or `=>` for `:`,
//! and `;` for `,`.

use super::{MalformedResponse, WorkResponse};

/// How deep the value of an unknown field may be nested.
const MAX_DEPTH: usize = 255;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The bytes that end a string without quotes.
const DELIMITERS: &[u8] = b"{}[]:,;=#/\\ \t\r\n\x0c";

/// Decodes exactly one response. `None` if more bytes may complete it.
pub(super) fn decode(received: &[u8]) -> Result<Option<WorkResponse>, MalformedResponse> {
    if BYTE_ORDER_MARK.starts_with(received) {
        return Ok(None);
    }
    let mut reader = Reader { rest: received.strip_prefix(BYTE_ORDER_MARK).unwrap_or(received) };
    match reader.response() {
        Ok(response) if reader.peek() == Err(ParseError::Incomplete) => Ok(Some(response)),
        Err(ParseError::Incomplete) => Ok(None),
        _ => Err(MalformedResponse),
    }
}

#[derive(PartialEq, Eq)]
enum ParseError {
    Incomplete,
    Malformed,
}

/// A cursor over the bytes that are not parsed yet.
struct Reader<'a> {
    rest: &'a [u8],
}

impl Reader<'_> {
    fn response(&mut self) -> Result<WorkResponse, ParseError> {
        let mut exit_code = None;
        let mut output = None;
        let mut was_cancelled = None;
        self.object(|reader, name| {
            // Unlike Bazel, this accepts `exit_code` too: skipping it would turn a failure into a
            // success.
            let field = match name {
                b"exitCode" | b"exit_code" => &mut exit_code,
                b"output" => &mut output,
                b"wasCancelled" | b"was_cancelled" => &mut was_cancelled,
                _ => return reader.skip_value(0),
            };
            std::mem::replace(field, reader.scalar()?)
                .map_or(Ok(()), |_| Err(ParseError::Malformed))
        })?;
        Ok(WorkResponse {
            exit_code: exit_code
                .map_or(Some(0), |text| integer(&text))
                .ok_or(ParseError::Malformed)?,
            output: output.unwrap_or_default(),
            was_cancelled: was_cancelled.is_some_and(|text| text.eq_ignore_ascii_case(b"true")),
        })
    }

    /// Reads an object. `field` gets each name, and reads its value.
    fn object(
        &mut self,
        mut field: impl FnMut(&mut Self, &[u8]) -> Result<(), ParseError>,
    ) -> Result<(), ParseError> {
        self.require(b"{")?;
        while !self.accept(b"}")? {
            let name = self.scalar()?.unwrap_or_default();
            if self.accept(b"=")? {
                self.accept(b">")?;
            } else {
                self.require(b":")?;
            }
            field(self, &name)?;
            if self.peek()? != b'}' {
                self.require(b",;")?;
            }
        }
        Ok(())
    }

    fn skip_value(&mut self, depth: usize) -> Result<(), ParseError> {
        if depth == MAX_DEPTH {
            return Err(ParseError::Malformed);
        }
        if self.peek()? == b'{' {
            return self.object(|reader, _| reader.skip_value(depth + 1));
        }
        if !self.accept(b"[")? {
            return self.scalar().map(drop);
        }
        while !self.accept(b"]")? {
            if !self.accept(b",;")? {
                self.skip_value(depth + 1)?;
            }
        }
        Ok(())
    }

    /// The text of a string, a number or a word; `None` for `null`.
    fn scalar(&mut self) -> Result<Option<Vec<u8>>, ParseError> {
        let first = self.peek()?;
        if self.accept(b"\"'")? {
            return self.quoted(first).map(Some);
        }
        let len = self.rest.iter().position(|byte| DELIMITERS.contains(byte));
        match self.take(len.ok_or(ParseError::Incomplete)?)? {
            [] => Err(ParseError::Malformed),
            word => Ok((!word.eq_ignore_ascii_case(b"null")).then(|| word.to_vec())),
        }
    }

    fn quoted(&mut self, quote: u8) -> Result<Vec<u8>, ParseError> {
        let mut text = Vec::new();
        loop {
            // Escapes that follow each other are decoded together, because two may be one
            // character.
            let mut units = Vec::new();
            while self.rest.starts_with(b"\\u") {
                let hex = String::from_utf8_lossy(&self.take(6)?[2..]);
                units.push(u16::from_str_radix(&hex, 16).map_err(|_| ParseError::Malformed)?);
            }
            text.extend_from_slice(String::from_utf16_lossy(&units).as_bytes());
            text.push(match self.take(1)?[0] {
                b'\\' => match self.take(1)?[0] {
                    b'b' => 0x08,
                    b'f' => 0x0c,
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    other => other,
                },
                byte if byte == quote => break,
                byte => byte,
            });
        }
        Ok(text)
    }

    fn require(&mut self, any_of: &[u8]) -> Result<(), ParseError> {
        self.accept(any_of)?.then_some(()).ok_or(ParseError::Malformed)
    }

    /// Reads the next byte if it is one of these.
    fn accept(&mut self, any_of: &[u8]) -> Result<bool, ParseError> {
        let is_next = any_of.contains(&self.peek()?);
        self.take(is_next.into())?;
        Ok(is_next)
    }

    /// Skips spaces and comments, and returns the next byte.
    fn peek(&mut self) -> Result<u8, ParseError> {
        loop {
            self.rest = self.rest.trim_ascii_start();
            let (comment, end): (_, &[u8]) = match self.rest {
                [] | [b'/'] => return Err(ParseError::Incomplete),
                [b'#', rest @ ..] | [b'/', b'/', rest @ ..] => (rest, b"\n"),
                [b'/', b'*', rest @ ..] => (rest, b"*/"),
                [next, ..] => return Ok(*next),
            };
            let len = comment.windows(end.len()).position(|bytes| bytes == end);
            self.rest = &comment[len.ok_or(ParseError::Incomplete)? + end.len()..];
        }
    }

    fn take(&mut self, len: usize) -> Result<&[u8], ParseError> {
        self.rest.split_off(..len).ok_or(ParseError::Incomplete)
    }
}

/// Also reads `1.0` and `1e0`.
fn integer(text: &[u8]) -> Option<i32> {
    let number: f64 = str::from_utf8(text).ok()?.trim().parse().ok()?;
    let fits = (f64::from(i32::MIN)..=f64::from(i32::MAX)).contains(&number);
    (fits && number.fract() == 0.0).then_some(number as i32)
}
