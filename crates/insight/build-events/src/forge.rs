//! Builds the URL of a commit on GitHub, GitLab or another forge, so that a build's page can link
//! to it. Clients supply repository and hash, so both are validated.

use serde::Serialize;

/// A link to a commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CommitLink {
    /// The name of the site's software, such as `GitLab`.
    pub forge: &'static str,
    /// An `https` or `http` address without credentials, query or fragment.
    pub url: String,
}

/// A forge's name, and what stands between a repository's address and a commit's hash.
type Forge = (&'static str, &'static str);

const GITHUB: Forge = ("GitHub", "commit");
const GITLAB: Forge = ("GitLab", "-/commit");

impl CommitLink {
    /// The link for a repository in its [usual spelling](bbb_rows::spelling::repository), if its
    /// forge is known from the name of its host or from the CI variables that `variable` returns.
    pub fn new<'a>(
        repo: &str,
        commit: &str,
        variable: impl Fn(&str) -> Option<&'a str>,
    ) -> Option<Self> {
        let address = repo.strip_prefix("https://").or_else(|| repo.strip_prefix("http://"))?;
        let (host, path) = address.split_once('/')?;
        let is_hash =
            (7..=64).contains(&commit.len()) && commit.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_hash || !is_plain(host, b".-:") || !path.split('/').all(is_segment) {
            return None;
        }
        let names_host = |name| variable(name).and_then(|url| url.split('/').nth(2)) == Some(host);
        let (forge, infix) = of_host(host)
            .or(names_host("GITHUB_SERVER_URL").then_some(GITHUB))
            .or(names_host("CI_PROJECT_URL").then_some(GITLAB))?;
        Some(Self { forge, url: format!("{repo}/{infix}/{commit}") })
    }
}

fn of_host(host: &str) -> Option<Forge> {
    let (first_label, domain) = host.split_once('.')?;
    Some(match (first_label, domain) {
        ("github", _) | (_, "ghe.com") => GITHUB,
        ("gitlab", _) => GITLAB,
        ("gitea", _) => ("Gitea", "commit"),
        ("forgejo", _) => ("Forgejo", "commit"),
        ("codeberg", "org") => ("Codeberg", "commit"),
        // The pages of a company's own Bitbucket have other paths than its remotes.
        ("bitbucket", "org") => ("Bitbucket", "commits"),
        ("dev", "azure.com") => ("Azure DevOps", "commit"),
        ("git", "sr.ht") => ("SourceHut", "commit"),
        (_, "googlesource.com") => ("Gitiles", "+"),
        _ => return None,
    })
}

fn is_segment(text: &str) -> bool {
    is_plain(text, b".-_~") && text.bytes().any(|byte| byte != b'.')
}

fn is_plain(text: &str, punctuation: &[u8]) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(&byte))
}

#[cfg(test)]
mod tests {
    use bbb_rows::spelling::repository;
    use proptest::prelude::*;

    use super::*;

    fn url(remote: &str, commit: &str) -> Option<String> {
        let variable = |name: &str| (name == "CI_PROJECT_URL").then_some("https://code.example/x");
        CommitLink::new(&repository(remote), commit, variable).map(|link| link.url)
    }

    #[test]
    fn links_to_known_forges_from_any_remote() {
        for (remote, expected) in [
            ("git@github.com:acme/app.git", "https://github.com/acme/app/commit"),
            (
                "ssh://git@gitlab.acme.example:22/a/b/c",
                "https://gitlab.acme.example/a/b/c/-/commit",
            ),
            ("https://bitbucket.org/acme/app.git", "https://bitbucket.org/acme/app/commits"),
            ("http://gitea.example:3000/a/b", "http://gitea.example:3000/a/b/commit"),
            ("git@code.example:a/b.git", "https://code.example/a/b/-/commit"),
        ] {
            assert_eq!(url(remote, "abc1234"), Some(format!("{expected}/abc1234")));
        }
    }

    #[test]
    fn does_not_guess() {
        for remote in ["acme/app", "https://git.example/a/b", "https://github.com/a/../b"] {
            assert_eq!(url(remote, "abc1234"), None, "{remote}");
        }
        for commit in ["", "abc", "abc1234-dirty", "../../settings"] {
            assert_eq!(url("https://github.com/acme/app", commit), None, "{commit}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(bbb_testing::short_or_long(96, 256)))]

        #[test]
        fn a_link_is_a_plain_web_address(
            remote in r#"(https://|ssh://|git@|javascript:)github\.com[:/]([a-c]|\.git|[/.:@?#%"< \\]|\PC){0,8}"#,
        ) {
            let plain = regex::Regex::new(r"^https://github\.com[\w.:-]*(/[\w.~-]+)+$").unwrap();
            if let Some(url) = url(&remote, "abc1234") {
                prop_assert!(plain.is_match(&url) && url.is_ascii() && !url.contains("/../"), "{url}");
            }
        }
    }
}
