//! Normalises user names, labels, repository URLs and branches, so that filters and groupings match
//! however a client wrote them.
//!
//! The functions are applied when a row is made, and again when a stored one is read.

use std::borrow::Cow;

/// The usual names of a repository's default branch, the likeliest first.
pub const DEFAULT_BRANCHES: [&str; 4] = ["main", "master", "trunk", "develop"];

/// Hosts that ignore the case of a repository's path, and serve only HTTPS.
const PUBLIC_HOSTS: [&str; 4] = ["github.com", "gitlab.com", "bitbucket.org", "codeberg.org"];
/// What Git and CI systems put before the name of a branch.
const BRANCH_PREFIXES: [&str; 4] =
    ["refs/heads/", "refs/remotes/origin/", "remotes/origin/", "origin/"];

/// The text that was typed, if `text` is its UTF-8 read as Latin-1. Bazel sends labels, options and
/// metadata that way.
///
/// Correctly encoded text gives `None`, because its accented letters are not valid UTF-8 when taken
/// as Latin-1 bytes.
pub fn decode_twice_encoded(text: &str) -> Option<String> {
    if text.is_ascii() {
        return None;
    }
    let bytes: Result<Vec<u8>, _> = text.chars().map(u8::try_from).collect();
    String::from_utf8(bytes.ok()?).ok()
}

/// Applies [`decode_twice_encoded`] in place.
pub fn repair_encoding(text: &mut String) {
    if let Some(typed) = decode_twice_encoded(text) {
        *text = typed;
    }
}

/// `main` for `refs/heads/main` and `origin/main`. Empty for `HEAD`, which Git prints when no
/// branch is checked out.
pub fn branch(text: &str) -> &str {
    let name = BRANCH_PREFIXES.iter().find_map(|prefix| text.strip_prefix(prefix)).unwrap_or(text);
    if name == "HEAD" { "" } else { name }
}

/// `https://HOST/PATH` for the HTTPS, SSH and Git addresses of a repository. Other text stays as it
/// is.
pub fn repository(text: &str) -> Cow<'_, str> {
    web_address(text).map_or(Cow::Borrowed(text), Cow::Owned)
}

fn web_address(remote: &str) -> Option<String> {
    let (scheme, authority, path) = split_remote(remote)?;
    let authority = authority.rsplit('@').next()?.to_ascii_lowercase();
    let path = path.trim_matches('/');
    let path = path.strip_suffix(".git").unwrap_or(path);
    let (scheme, host) = match &*scheme.to_ascii_lowercase() {
        "https" => ("https", authority.trim_end_matches(":443")),
        "http" => ("http", authority.trim_end_matches(":80")),
        // The port of SSH says nothing about that of HTTPS.
        "ssh" | "git" | "git+ssh" => ("https", authority.split(':').next()?),
        _ => return None,
    };
    let is_host = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte));
    if !is_host || host.is_empty() || path.is_empty() {
        return None;
    }
    let service = ["www.", "ssh.", "altssh."].iter().find_map(|name| host.strip_prefix(name));
    Some(match (service.unwrap_or(host), path.strip_prefix("v3/")) {
        (host, _) if PUBLIC_HOSTS.contains(&host) => {
            format!("https://{host}/{}", path.to_ascii_lowercase())
        }
        // Azure's SSH path `v3/ORG/PROJECT/NAME` is `ORG/PROJECT/_git/NAME` on the web.
        ("dev.azure.com", Some(path)) => {
            let (project, name) = path.rsplit_once('/')?;
            format!("https://dev.azure.com/{project}/_git/{name}")
        }
        _ => format!("{scheme}://{host}/{path}"),
    })
}

/// The scheme, authority and path of a URL, or of Git's short form `user@host:path`.
fn split_remote(remote: &str) -> Option<(&str, &str, &str)> {
    if let Some((scheme, rest)) = remote.split_once("://") {
        let (authority, path) = rest.split_once('/')?;
        return Some((scheme, authority, path));
    }
    let (authority, path) = remote.split_once(':')?;
    (authority.contains('.') && !authority.contains('/')).then_some(("ssh", authority, path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_only_text_that_was_encoded_twice() {
        for typed in ["Jörg王", "//:größe_test", "Ελένη", "fix/🐛"] {
            let sent: String = typed.bytes().map(char::from).collect();
            assert_eq!(decode_twice_encoded(&sent).as_deref(), Some(typed));
            assert_eq!(decode_twice_encoded(typed), None);
        }
        for typed in ["ada", "émile", "JOÃO", "Ångström"] {
            assert_eq!(decode_twice_encoded(typed), None);
        }
    }

    #[test]
    fn gives_the_addresses_of_a_repository_one_spelling() {
        for (expected, remotes) in [
            (
                "https://github.com/acme/app",
                &[
                    "git@github.com:Acme/App.git",
                    "http://www.GitHub.com/acme/app/",
                    "ssh://git@ssh.github.com:443/acme/app.git",
                    "git://github.com/acme/app",
                ][..],
            ),
            (
                "https://git.example/Team/app",
                &["ssh://git.example:2222/Team/app.git", "https://ci:x@git.example:443/Team/app"],
            ),
            ("http://git.example:3000/a/b", &["http://git.example:3000/a/b.git"]),
            ("https://dev.azure.com/acme/p/_git/app", &["git@ssh.dev.azure.com:v3/acme/p/app"]),
        ] {
            for remote in remotes.iter().chain([&expected]) {
                assert_eq!(repository(remote), expected, "{remote}");
            }
        }
        for other in ["", "app", "acme/app", "/src/a.b:c", r"C:\src", "file:///src/app.git"] {
            assert_eq!(repository(other), other);
        }
    }

    #[test]
    fn gives_a_branch_one_spelling() {
        for text in ["fix/a", "refs/heads/fix/a", "origin/fix/a", "refs/remotes/origin/fix/a"] {
            assert_eq!(branch(text), "fix/a");
        }
        assert_eq!((branch("HEAD"), branch("refs/tags/v1")), ("", "refs/tags/v1"));
    }
}
