//! Matches paths against the patterns of gitignore(5).

/// The patterns of one file, such as a `.gitignore`.
#[derive(Default)]
pub struct IgnoreRules(Vec<Pattern>);

struct Pattern {
    tokens: Vec<Token>,
    is_negated: bool,
    is_for_folders: bool,
    /// Whether it matches the whole path, and not only the last name.
    is_anchored: bool,
}

enum Token {
    Byte(u8),
    /// `?` or a bracket expression: any of these bytes, unless that is a slash.
    OneOf(Vec<u8>),
    /// `*`
    PartOfName,
    /// `**/`
    Folders,
    /// `**` at the end.
    Rest,
}

impl IgnoreRules {
    /// As in git, a malformed pattern matches nothing.
    pub fn parse(text: &[u8]) -> Self {
        let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
        Self(text.split(|byte| *byte == b'\n').filter_map(Pattern::parse).collect())
    }

    /// Whether these rules ignore `path`, which is relative to their folder. `None` if they say
    /// nothing of it. The caller has already asked for the folders around it.
    pub fn ignores(&self, path: &[u8], is_folder: bool) -> Option<bool> {
        let name = path.rsplit(|byte| *byte == b'/').next().unwrap_or(path);
        let mut patterns =
            self.0.iter().rev().filter(|pattern| is_folder || !pattern.is_for_folders);
        let last = patterns
            .find(|pattern| pattern.matches(if pattern.is_anchored { path } else { name }))?;
        Some(!last.is_negated)
    }
}

impl Pattern {
    fn parse(line: &[u8]) -> Option<Self> {
        let mut line = line.strip_suffix(b"\r").unwrap_or(line);
        while let Some(start) = line.strip_suffix(b" ")
            && start.iter().rev().take_while(|byte| **byte == b'\\').count() % 2 == 0
        {
            line = start;
        }
        if line.is_empty() || line.starts_with(b"#") {
            return None;
        }
        let is_negated = line.starts_with(b"!");
        let line = line.strip_prefix(b"!").unwrap_or(line);
        let is_for_folders = line.ends_with(b"/");
        let line = line.strip_suffix(b"/").unwrap_or(line);
        let tokens = tokens(line.strip_prefix(b"/").unwrap_or(line))?;
        Some(Self { tokens, is_negated, is_for_folders, is_anchored: line.contains(&b'/') })
    }

    /// Keeps all lengths of `text` that the tokens so far can match, so no pattern takes long.
    fn matches(&self, text: &[u8]) -> bool {
        let mut lengths = vec![0];
        for token in &self.tokens {
            let Some(&shortest) = lengths.first() else { return false };
            let take_one = |lengths: &mut Vec<usize>, accepts: &dyn Fn(&u8) -> bool| {
                lengths.retain(|length| text.get(*length).is_some_and(accepts));
                lengths.iter_mut().for_each(|length| *length += 1);
            };
            let longer = shortest..=text.len();
            let has = |length: usize| lengths.binary_search(&length).is_ok();
            match token {
                Token::Byte(wanted) => take_one(&mut lengths, &|byte| byte == wanted),
                Token::OneOf(all) => {
                    take_one(&mut lengths, &|byte| *byte != b'/' && all.contains(byte));
                }
                Token::PartOfName => {
                    let mut is_reached = false;
                    let reaches = |length: &usize| {
                        is_reached = has(*length) || is_reached && text[length - 1] != b'/';
                        is_reached
                    };
                    lengths = longer.filter(reaches).collect();
                }
                Token::Folders => {
                    lengths =
                        longer.filter(|length| has(*length) || text[length - 1] == b'/').collect();
                }
                Token::Rest => lengths = longer.collect(),
            }
        }
        lengths.last() == Some(&text.len())
    }
}

fn tokens(mut rest: &[u8]) -> Option<Vec<Token>> {
    let mut tokens = Vec::new();
    while let Some(&byte) = rest.split_off_first() {
        tokens.push(match byte {
            b'\\' => Token::Byte(*rest.split_off_first()?),
            b'?' => Token::OneOf((0..=u8::MAX).collect()),
            b'[' => Token::OneOf(bracket_expression(&mut rest)?),
            b'*' => {
                let more = rest.iter().take_while(|byte| **byte == b'*').count();
                rest = &rest[more..];
                let is_double = more > 0
                    && matches!(tokens.last(), None | Some(Token::Byte(b'/') | Token::Folders));
                if is_double && rest.is_empty() {
                    Token::Rest
                } else if is_double && let Some(after) = rest.strip_prefix(b"/") {
                    rest = after;
                    Token::Folders
                } else {
                    Token::PartOfName
                }
            }
            _ => Token::Byte(byte),
        });
    }
    Some(tokens)
}

/// Reads up to the closing bracket, and returns the bytes that match.
fn bracket_expression(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let is_negated = matches!(rest.first(), Some(b'!' | b'^'));
    *rest = &rest[usize::from(is_negated)..];
    let mut listed = Vec::new();
    let mut range_start = None;
    let literal = |rest: &mut &[u8]| match *rest.split_off_first()? {
        b'\\' => rest.split_off_first().copied(),
        byte => Some(byte),
    };
    while listed.is_empty() || !rest.starts_with(b"]") {
        let end = rest.iter().position(|byte| *byte == b']')?;
        if let Some(name) =
            rest[..end].strip_prefix(b"[:").and_then(|class| class.strip_suffix(b":"))
        {
            listed.extend((0..=u8::MAX).filter(named_class(name)?));
            (*rest, range_start) = (&rest[end + 1..], None);
        } else if let Some(first) = range_start.filter(|_| rest.starts_with(b"-") && end > 1) {
            *rest = &rest[1..];
            listed.extend(first..=literal(rest)?);
            range_start = None;
        } else {
            range_start = Some(literal(rest)?);
            listed.extend(range_start);
        }
    }
    *rest = &rest[1..];
    Some((0..=u8::MAX).filter(|byte| listed.contains(byte) != is_negated).collect())
}

fn named_class(name: &[u8]) -> Option<fn(&u8) -> bool> {
    Some(match name {
        b"alnum" => u8::is_ascii_alphanumeric,
        b"alpha" => u8::is_ascii_alphabetic,
        b"blank" => |byte| matches!(byte, b' ' | b'\t'),
        b"cntrl" => u8::is_ascii_control,
        b"digit" => u8::is_ascii_digit,
        b"graph" => u8::is_ascii_graphic,
        b"lower" => u8::is_ascii_lowercase,
        b"print" => |byte| matches!(byte, b' '..=b'~'),
        b"punct" => u8::is_ascii_punctuation,
        b"space" => u8::is_ascii_whitespace,
        b"upper" => u8::is_ascii_uppercase,
        b"xdigit" => u8::is_ascii_hexdigit,
        _ => return None,
    })
}
