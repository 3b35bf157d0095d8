//! Masks secrets in a test's report, where XML or HTML may have escaped any of their characters.

use std::io::{self, Read, Write};

use super::{MaskExtent, Masker};

const CHUNK_BYTES: u64 = 64 << 10;

/// No longer escape is recognized.
const MAX_ESCAPE_BYTES: usize = 16;

/// Ends a CDATA section and begins the next, which is how `]]>` is written in one.
const CDATA_BREAK: &[u8] = b"]]><![CDATA[";

/// Copies `report` to `masked`, with `***` for each of `secrets`. All other bytes stay. A secret
/// that resembles the report's markup can therefore make the report invalid.
///
/// # Errors
/// If reading or writing fails.
pub fn mask_report(
    secrets: &[String],
    extent: MaskExtent,
    mut report: impl Read,
    mut masked: impl Write,
) -> io::Result<()> {
    let masker = || Masker::with_extent(secrets, extent);
    // A secret may itself look like an escape, so the text is also searched as it is.
    let Some((mut escaped, mut literal)) = masker().zip(masker()) else {
        return io::copy(&mut report, &mut masked).map(drop);
    };
    let mut pending = Vec::new();
    let mut has_more = true;
    while has_more {
        has_more = report.by_ref().take(CHUNK_BYTES).read_to_end(&mut pending)? > 0;
        let lookahead = if has_more { MAX_ESCAPE_BYTES } else { 0 };
        let mut rest = &pending[..];
        while rest.len() > lookahead {
            let mut buffer = [0; 4];
            let (length, meaning) = match reference(rest) {
                Some((length, character)) => {
                    (length, character.encode_utf8(&mut buffer).as_bytes())
                }
                None if rest.starts_with(CDATA_BREAK) => (CDATA_BREAK.len(), &[][..]),
                None => (1, &rest[..1]),
            };
            escaped.add(&rest[..length], meaning);
            rest = &rest[length..];
        }
        pending = rest.to_vec();
        masked.write_all(&literal.push(&escaped.release_decided()))?;
    }
    masked.write_all(&literal.push(&escaped.finish()))?;
    masked.write_all(&literal.finish())
}

/// The length and the meaning of the character reference or entity with which `text` begins.
fn reference(text: &[u8]) -> Option<(usize, char)> {
    let text = text.strip_prefix(b"&")?;
    let end = text.iter().take(MAX_ESCAPE_BYTES).position(|byte| *byte == b';')?;
    let character = match str::from_utf8(&text[..end]).ok()? {
        "amp" => '&',
        "apos" => '\'',
        "gt" => '>',
        "lt" => '<',
        "quot" => '"',
        name => {
            let number = name.strip_prefix('#')?;
            let (digits, radix) =
                number.strip_prefix(['x', 'X']).map_or((number, 10), |it| (it, 16));
            char::from_u32(u32::from_str_radix(digits, radix).ok()?)?
        }
    };
    Some((end + "&;".len(), character))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn masked(secret: &str, report: &str) -> String {
        let mut output = Vec::new();
        mask_report(&[secret.into()], MaskExtent::Parts, report.as_bytes(), &mut output).unwrap();
        String::from_utf8(output).unwrap()
    }

    #[test]
    fn masks_entities_cdata_and_secrets_that_look_escaped() {
        assert_eq!(masked("a<&>'\"", "&lt;a&lt;&amp;&gt;&apos;&quot;&"), "&lt;***&");
        assert_eq!(masked("a]]>b", "<![CDATA[a]]]]><![CDATA[>b]]>"), "<![CDATA[***]]>");
        assert_eq!(masked("a&lt;", "a&lt; a&amp;lt; a<"), "*** *** a<");
    }

    #[test]
    fn masks_an_escape_that_spans_two_chunks() {
        let before = ".".repeat(CHUNK_BYTES as usize - 3);
        assert_eq!(masked("a&b", &format!("{before}a&amp;b")), before + "***");
    }

    proptest! {
        #[test]
        fn any_mix_of_escapes_is_masked_and_nothing_else_changes(
            characters in prop::collection::vec(("[A-C<\"é😀]", 0..3_usize), 1..9),
            around in "(&|#|x|;|9|amp|]]>){0,9} ",
        ) {
            let secret: String = characters.iter().map(|(it, _)| it.as_str()).collect();
            let spell = |(text, form): &(String, usize)| {
                let code = u32::from(text.chars().next().unwrap());
                [text.clone(), format!("&#{code};"), format!("&#x{code:04X};")][*form].clone()
            };
            let spelled: String = characters.iter().map(spell).collect();
            let report = format!("{around}{spelled}{around}");
            prop_assert_eq!(masked(&secret, &report), format!("{around}***{around}"));
        }
    }
}
