//! A check of the parsers against arbitrary input, for the fuzz target `settings` and for a property test.

use crate::Proxies;

/// Checks that no value of a proxy variable is bypassed, and that a host in `no_proxy` counts after any text.
pub fn any_proxy_variable(text: &str) {
    let proxies = Proxies::for_downloads(|name| (name == "all_proxy").then(|| text.to_owned()));
    assert_eq!(matches!(proxies.choose("http", "node"), Ok(None)), text.trim().is_empty());
    let proxies = Proxies::for_downloads(|_| Some(format!("{text} node")));
    assert!(matches!(proxies.choose("http", "node"), Ok(None)));
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn only_no_proxy_bypasses_a_proxy(text in "[a-z0-9:/@%.,* \\[\\]é]{0,20}") {
        any_proxy_variable(&text);
    }
}
