//! Estimates the entropy of a cluster's secret key, so that weak ones are refused.
//!
//! A secret is treated as random text over the alphabet it uses, unless it looks like words.
//! Repetitions and runs along the alphabet or a keyboard row count as one character. There is no
//! dictionary: the estimate tells keys from passwords but does not rank passwords.

use std::ops::RangeInclusive;

/// Minimum entropy of a secret key, as estimated by [`bits`].
pub(crate) const MIN_BITS: u32 = 128;

/// Bits per character of a passphrase. Ten words from a good list have 50 to 80 letters and 129
/// bits.
const WORD_BITS: f64 = 2.0;

/// Bits per character of joined words like `PassWord2024`. One in a thousand random 32-byte base64
/// keys also looks like this, and still passes.
const JOINED_BITS: f64 = 3.0;

/// Bits per character of text with symbols. Such text is often human-chosen, like `P@ssw0rd!`, so
/// it does not get the full 6.5.
const MIXED_BITS: f64 = 4.0;

/// A secret looks like words if more than this share of adjacent characters are in the same class.
/// Random base64 averages a third; one in sixty 16-byte keys exceeds the threshold.
const WORDS_SHARE: f64 = 0.6;

/// The shortest run that counts as a repetition. Shorter ones occur by chance, even in 32
/// hexadecimal digits.
const REPEAT_CHARS: usize = 5;

/// Shorter parts of a secret are not scored: even at 6 bits a character they cannot reach
/// [`MIN_BITS`].
const MIN_PART_BYTES: usize = 22;

/// How many of a UUID's 32 digits count as random.
const UUID_DIGITS: usize = 30;

/// Well-known sequences, which count as repetitions in either direction.
const SEQUENCES: &str = "01234567890 abcdefghijklmnopqrstuvwxyz qwertyuiop asdfghjkl zxcvbnm qwertzuiop yxcvbnm azertyuiop qsdfghjklm wxcvbn";

/// About how many bits an attacker has to guess.
///
/// A label like `prod-` does not weaken the random text beside it, although the whole may look like
/// words. So the strongest part counts.
pub(super) fn bits(secret: &str) -> u32 {
    let lower_hex = secret.split(|c| !matches!(c, '0'..='9' | 'a'..='f'));
    let upper_hex = secret.split(|c| !matches!(c, '0'..='9' | 'A'..='F'));
    let separated = secret.split(['-', '_', ':', '.', ' ']);
    let parts = lower_hex.chain(upper_hex).chain(separated);
    let parts = parts.filter(|part| (MIN_PART_BYTES..secret.len()).contains(&part.len()));
    parts.map(bits_of_whole).fold(bits_of_whole(secret), u32::max)
}

fn bits_of_whole(secret: &str) -> u32 {
    let mut chars: Vec<char> = secret.chars().collect();
    if is_hex_except(&chars, &['-', ':', ' ']) {
        chars.retain(|c| !matches!(c, '-' | ':' | ' '));
        // A UUID (RFC 9562) has six fixed bits, and its generator may not be cryptographic.
        let is_uuid = secret.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
        chars.truncate(if is_uuid { UUID_DIGITS } else { chars.len() });
    }
    // Round down. The epsilon keeps floating-point error from costing a whole bit.
    let bits = bits_per_char(&chars) * effective_len(&chars) as f64 + 1e-6;
    bits as u32
}

/// The length when each repeated run counts as one character.
fn effective_len(chars: &[char]) -> usize {
    let fold = |from: &char| from.to_lowercase().next().unwrap_or(*from);
    let mut seen: Vec<char> =
        SEQUENCES.chars().chain([' ']).chain(SEQUENCES.chars().rev()).collect();
    let start = seen.len();
    seen.extend(chars.iter().map(fold));
    let mut at = start;
    let mut count = 0;
    while at < seen.len() {
        let rest = &seen[at..];
        // A match may overlap itself, which covers runs of one character.
        let longest = (0..at)
            .map(|from| rest.iter().zip(&seen[from..]).take_while(|(a, b)| a == b).count())
            .max()
            .unwrap_or(0);
        at += if longest >= REPEAT_CHARS { longest } else { 1 };
        count += 1;
    }
    count
}

/// Whether all characters except `others` are hexadecimal digits of one case.
fn is_hex_except(chars: &[char], others: &[char]) -> bool {
    let all = |letters: RangeInclusive<char>| {
        chars.iter().all(|c| c.is_ascii_digit() || letters.contains(c) || others.contains(c))
    };
    all('a'..='f') || all('A'..='F')
}

fn bits_per_char(chars: &[char]) -> f64 {
    let all = |is: fn(&char) -> bool| chars.iter().all(is);
    if all(char::is_ascii_digit) {
        return 10_f64.log2();
    }
    if is_hex_except(chars, &[]) {
        return 4.0;
    }
    let has = |is: fn(&char) -> bool| chars.iter().any(is);
    let is_mixed =
        has(char::is_ascii_lowercase) && has(char::is_ascii_uppercase) && has(char::is_ascii_digit);
    // Base64 padding has no entropy; the small overestimate is accepted.
    let is_base64 = all(|c| c.is_ascii_alphanumeric() || matches!(c, '+' | '/' | '-' | '_' | '='));
    match (reads_like_words(chars), is_base64, is_mixed) {
        (true, true, true) => JOINED_BITS,
        (true, ..) => WORD_BITS,
        // Random text over about 64 characters, or about 32 if it lacks a case or the digits.
        (false, true, true) => 6.0,
        (false, true, false) => 5.0,
        (false, false, _) => MIXED_BITS,
    }
}

/// Whether most adjacent characters are in the same class.
fn reads_like_words(chars: &[char]) -> bool {
    #[derive(PartialEq)]
    enum CharClass {
        Upper,
        Digit,
        /// Lowercase letters, caseless letters and word separators.
        Word,
        Other,
    }
    let kind = |c: char| match c {
        _ if c.is_uppercase() => CharClass::Upper,
        _ if c.is_numeric() => CharClass::Digit,
        _ if c.is_alphabetic() || c.is_whitespace() => CharClass::Word,
        '-' | '_' | '.' | ',' => CharClass::Word,
        _ => CharClass::Other,
    };
    let pairs = chars.len().saturating_sub(1);
    let same = chars.windows(2).filter(|pair| kind(pair[0]) == kind(pair[1])).count();
    same as f64 > pairs as f64 * WORDS_SHARE
}
