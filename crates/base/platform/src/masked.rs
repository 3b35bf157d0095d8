//! Tells from a name whether its value is a secret. `docs/reference/redaction.md` states the rule.

/// Text that marks a name as that of a secret, wherever it stands.
const SECRET_PARTS: [&str; 11] = [
    "TOKEN",
    "_PWD",
    "SECRET",
    "PASSW",
    "PASSPHRASE",
    "CREDENTIAL",
    "APIKEY",
    "API_KEY",
    "AUTHORIZATION",
    "COOKIE",
    "SIGNATURE",
];
/// The same for the ends of words only, to spare `AUTHOR` and `KEYWORDS`.
const SECRET_ENDINGS: [&str; 3] = ["KEY", "PASS", "AUTH"];
/// Words with such an ending that name no secret.
const HARMLESS_WORDS: [&str; 5] = ["BYPASS", "COMPASS", "HOTKEY", "MONKEY", "PUBKEY"];

/// Whether the web UI masks the value of a variable or option with this name, such as `NPM_TOKEN`
/// or `apiKey`.
pub fn is_masked_name(name: &str) -> bool {
    [name.to_ascii_uppercase(), upper_snake_case(name)].iter().any(|name| {
        SECRET_PARTS.iter().any(|part| name.contains(part))
            || name.split(['_', '-', '.']).any(is_secret_word)
    })
}

fn is_secret_word(word: &str) -> bool {
    let word = word.trim_end_matches(|last: char| last.is_ascii_digit());
    let has_ending = SECRET_ENDINGS.iter().any(|ending| word.ends_with(ending));
    // PAT stands for personal access token.
    word == "PAT" || has_ending && !HARMLESS_WORDS.contains(&word)
}

/// `awsAccessKey` and `aws-access-key` become `AWS_ACCESS_KEY`.
fn upper_snake_case(name: &str) -> String {
    let mut words = String::with_capacity(name.len() + 4);
    let mut follows_lower_case = false;
    for character in name.chars() {
        if follows_lower_case && character.is_ascii_uppercase() {
            words.push('_');
        }
        words.push(if ['-', '.'].contains(&character) {
            '_'
        } else {
            character.to_ascii_uppercase()
        });
        follows_lower_case = character.is_ascii_lowercase();
    }
    words
}
