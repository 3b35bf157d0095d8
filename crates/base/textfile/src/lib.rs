//! The encodings and line syntax of files that people edit: settings, keys, certificates, AWS
//! profiles, `.bazelrc` and Starlark. The crate knows no flag or setting by its name.
//!
//! Notepad writes a byte-order mark, and `>` in Windows PowerShell writes UTF-16. Neither is
//! visible to the person who saved the file, so neither may change what the file means.
//!
//! [`replace`] writes such a file, or any other small one.

mod assignments;
mod bazelrc;
mod replace;
mod starlark;
mod systemd;

pub use assignments::{Assignment, assignments};
pub use bazelrc::{BazelrcLine, bazelrc_lines};
pub use replace::{Replacement, replace};
pub use starlark::{Starlark, StarlarkCall};
pub use systemd::{SystemdVariable, systemd_variables};

/// The text of a file in UTF-8, or in UTF-16 with a byte-order mark, with `\n` as its only line
/// ending.
///
/// Byte-order marks are dropped everywhere, because `cat` leaves them between files. Invalid
/// sequences become U+FFFD, so a comment in another encoding does not make the file unusable.
pub fn decode(bytes: &[u8]) -> String {
    let (text, ..) = encoding_rs::UTF_8.decode(bytes);
    // For valid UTF-8 this is the only allocation, so that a caller can zero the only copy of a
    // secret.
    let mut plain = String::with_capacity(text.len());
    let mut characters = text.chars().filter(|&c| c != '\u{feff}').peekable();
    while let Some(character) = characters.next() {
        if character == '\r' {
            characters.next_if_eq(&'\n');
            plain.push('\n');
        } else {
            plain.push(character);
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn every_way_to_save_a_text_gives_the_same_text(text in "[ -~\nä€😀]*", ending in "\n|\r\n|\r") {
            let saved = text.replace('\n', &ending);
            let marked = format!("\u{feff}{saved}");
            let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [saved.into_bytes(), marked.into_bytes(), little, big] {
                prop_assert_eq!(&decode(&bytes), &text);
            }
        }
    }

    #[test]
    fn a_comment_in_latin_1_leaves_other_lines_alone() {
        assert_eq!(decode(b"# Schl\xfcssel\nkey"), "# Schl\u{fffd}ssel\nkey");
    }
}
