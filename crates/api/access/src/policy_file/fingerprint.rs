//! Hashes a policy file, so that nodes can detect that their files differ. Comments, spacing, line
//! endings and the order of keys do not change the hash. Nodes of different releases compare it
//! too, so the encoding never changes.

use serde_json::{Value, json};

/// `text` is valid TOML. The result is never 0, which a node without a policy file advertises.
pub(super) fn fingerprint(text: &str) -> u64 {
    let mut content = toml::from_str::<Value>(text).unwrap_or_else(|_| json!(text));
    content.sort_all_objects();
    let hash = blake3::hash(content.to_string().as_bytes());
    hash.as_bytes().first_chunk().map_or(0, |start| u64::from_le_bytes(*start)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_content_counts() {
        let plain = fingerprint("[[rule]]\ntoken = 'a'\nrights = []\n[[rule]]\nweight = 2");
        let styled = "# Ours\n[[rule]]\nrights = [ ]\ntoken=\"a\"\n\n[[rule]]\nweight = 2\n";
        assert_eq!(fingerprint(styled), plain);
        assert_ne!(fingerprint("[[rule]]\nweight = 2\n[[rule]]\ntoken = 'a'\nrights = []"), plain);
        let encoded = blake3::hash(br#"{"rule":[{"rights":[],"token":"a"},{"weight":2}]}"#);
        assert_eq!(plain.to_le_bytes(), encoded.as_bytes()[..8]);
    }
}
