//! Parses the `WWW-Authenticate` header (RFC 9110, section 11.6.1), with which a registry tells a
//! client how to authenticate.

/// An authentication scheme that a registry offers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Challenge {
    /// Send the credentials with each request.
    Basic,
    /// Get a token, with or without credentials, and send the token.
    Bearer {
        /// The URL of the token server.
        realm: String,
        /// The registry's name at the token server.
        service: Option<String>,
        /// The permissions to request, separated by spaces.
        scope: Option<String>,
    },
}

impl Challenge {
    /// The best supported challenge in the values of the header, which may list several each.
    pub fn parse<'a>(values: impl IntoIterator<Item = &'a str>) -> Option<Self> {
        let mut basic = None;
        for mut rest in values {
            while let Some(scheme) = take_token(&mut rest) {
                let parameters: Vec<_> = std::iter::from_fn(|| take_parameter(&mut rest)).collect();
                let parameter = |name: &str| {
                    let found = parameters.iter().find(|(own, _)| own.eq_ignore_ascii_case(name));
                    found.map(|(_, value)| value.clone())
                };
                if scheme.eq_ignore_ascii_case("basic") {
                    basic = Some(Self::Basic);
                } else if scheme.eq_ignore_ascii_case("bearer")
                    && let Some(realm) = parameter("realm")
                {
                    let service = parameter("service");
                    return Some(Self::Bearer { realm, service, scope: parameter("scope") });
                }
            }
        }
        basic
    }
}

const BLANKS: [char; 2] = [' ', '\t'];
const SEPARATORS: [char; 3] = [' ', '\t', ','];

/// Removes the next scheme or parameter name from `rest`.
fn take_token<'a>(rest: &mut &'a str) -> Option<&'a str> {
    let text = rest.trim_start_matches(SEPARATORS);
    let (token, after) = text.split_at(text.find([' ', '\t', ',', '=']).unwrap_or(text.len()));
    *rest = after;
    Some(token).filter(|token| !token.is_empty())
}

/// Removes `NAME=VALUE` from `rest`, unless the next challenge begins there.
fn take_parameter<'a>(rest: &mut &'a str) -> Option<(&'a str, String)> {
    let mut ahead = *rest;
    let name = take_token(&mut ahead)?;
    let text = ahead.trim_start_matches(BLANKS).strip_prefix('=')?.trim_start_matches(BLANKS);
    let Some(quoted) = text.strip_prefix('"') else {
        let (value, after) = text.split_at(text.find(SEPARATORS).unwrap_or(text.len()));
        *rest = after;
        return Some((name, value.to_owned()));
    };
    let mut value = String::new();
    let mut characters = quoted.chars();
    while let Some(character) = characters.next().filter(|character| *character != '"') {
        value.extend(if character == '\\' { characters.next() } else { Some(character) });
    }
    *rest = characters.as_str();
    Some((name, value))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bearer(realm: &str, service: Option<&str>, scope: Option<&str>) -> Option<Challenge> {
        let service = service.map(str::to_owned);
        Some(Challenge::Bearer { realm: realm.into(), service, scope: scope.map(str::to_owned) })
    }

    #[test]
    fn prefers_bearer_to_basic_and_skips_other_schemes() {
        let usual = r#"Bearer realm="https://a/t",service="b",scope="repository:c:pull,push""#;
        for (values, expected) in [
            (&[usual][..], bearer("https://a/t", Some("b"), Some("repository:c:pull,push"))),
            (&["bearer REALM = https://a/t , x=y"], bearer("https://a/t", None, None)),
            (&[r#"Basic realm="a, Bearer realm=b""#], Some(Challenge::Basic)),
            (&[r#"Basic realm="a", Bearer realm="b""#], bearer("b", None, None)),
            (&["Basic", "Negotiate abc==, Bearer realm=b"], bearer("b", None, None)),
            (&["Bearer service=a", "Negotiate", "", "="], None),
        ] {
            assert_eq!(Challenge::parse(values.iter().copied()), expected, "{values:?}");
        }
    }

    proptest! {
        #[test]
        fn quoted_values_survive(realm in "[a\\\\\",= é]{0,8}", scope in "[a\\\\\",= é]{0,8}") {
            let escape = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"");
            let header = format!(r#"Bearer scope="{}", realm="{}""#, escape(&scope), escape(&realm));
            prop_assert_eq!(Challenge::parse([&*header]), bearer(&realm, None, Some(&scope)));
        }
    }
}
