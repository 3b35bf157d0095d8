//! Reads the *fingerprints* that stand for redacted values of variables, such as
//! `<redacted:9f3c1a2b>`.
//!
//! The last four digits are a keyed hash of the variable, and those before them name the key.
//! Builds of 0.7.0 and earlier name none. Only fingerprints with the same key can be compared.

const START: &str = "<redacted:";
const HASH_DIGITS: usize = 4;

/// The fingerprint with the first digits of these two hexadecimal hashes.
pub fn of(key_hash: &str, value_hash: &str) -> String {
    format!("{START}{key_hash:.HASH_DIGITS$}{value_hash:.HASH_DIGITS$}>")
}

/// Returns `text` without the digits of its fingerprints, and the names of their keys.
pub fn split(text: &str) -> (String, Vec<&str>) {
    let mut pieces = text.split(START);
    let mut rest = pieces.next().unwrap_or_default().to_owned();
    let mut keys = Vec::new();
    for piece in pieces {
        let after = piece.trim_start_matches(|digit: char| digit.is_ascii_hexdigit());
        let key_digits = (piece.len() - after.len()).checked_sub(HASH_DIGITS);
        rest += START;
        match key_digits.filter(|_| after.starts_with('>')) {
            Some(count) => {
                keys.push(&piece[..count]);
                rest += after;
            }
            None => rest += piece,
        }
    }
    (rest, keys)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn finds_the_key_of_each_fingerprint(
            key in "([0-9a-f]{4})?",
            hash in "[0-9a-f]{64}",
            around in "(<redacted:[0-9a-f]{0,3}>|<redacted:1a2b |[ -;é])*",
        ) {
            let text = [&*around; 3].join(&of(&key, &hash));
            prop_assert_eq!(split(&text), ([&*around; 3].join("<redacted:>"), vec![&*key; 2]));
        }
    }
}
