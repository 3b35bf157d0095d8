//! Invariants of the proxy variable parsers that must hold for any input. The fuzz target
//! `settings` and a property test check them.

use crate::Proxies;

/// Checks that a non-blank proxy variable never yields a direct connection, and that a host in
/// `no_proxy` is honoured whatever text precedes it.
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
