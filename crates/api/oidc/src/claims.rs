//! Reads a claim of an OIDC token as text, for policy rules. It distinguishes a claim that the
//! person lacks from one that the issuer has left out, which may have any value.

use serde_json::{Value, json};

/// The claims of a token.
pub type Claims = serde_json::Map<String, Value>;

/// Names the claims that exist, but are not in the token (OpenID Connect Core, section 5.6.2).
const CLAIM_NAMES: &str = "_claim_names";
/// The name in [`CLAIM_NAMES`] that stands for every absent claim.
const ANY_CLAIM: &str = "*";
/// The claims that say whether `email` is verified: the standard's, and that of Microsoft Entra.
const EMAIL_VERIFIED_CLAIMS: [&str; 2] = ["email_verified", "xms_edov"];

/// Why a claim has no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    /// The issuer has none for this subject.
    #[error("is missing")]
    Missing,
    /// The issuer has not verified the email address, so it may be somebody else's.
    #[error("is an address that the issuer has not verified")]
    Unverified,
    /// The claim exists, but is not in the token. Microsoft Entra omits `groups` for a person with
    /// more than 200 groups.
    #[error("is not known, because the issuer leaves it out of tokens if it has too many values")]
    LeftOut,
    /// The token lacks the claim, and the UserInfo endpoint, which might have had it, failed.
    #[error("is not known, because the issuer's UserInfo endpoint failed at the sign-in")]
    NoUserInfo,
}

impl ClaimError {
    /// Whether the claim may have any value.
    pub fn is_unknown(self) -> bool {
        matches!(self, Self::LeftOut | Self::NoUserInfo)
    }
}

/// The value of a claim as text, or the values of a list. Dots in `name` lead into objects, as in
/// `realm_access.roles`.
///
/// # Errors
/// If the claim is absent, or is an address that the issuer calls unverified.
pub fn claim(claims: &Claims, name: &str) -> Result<Vec<String>, ClaimError> {
    let says_unverified = |proof: &&str| {
        let answer = claims.get(*proof).and_then(text);
        answer.is_some_and(|answer| !answer.eq_ignore_ascii_case("true") && answer != "1")
    };
    match find(claims, name) {
        None | Some(Value::Null) => Err(why_absent(claims, name)),
        Some(_) if name == "email" && EMAIL_VERIFIED_CLAIMS.iter().any(says_unverified) => {
            Err(ClaimError::Unverified)
        }
        Some(Value::Array(values)) => Ok(values.iter().filter_map(text).collect()),
        Some(value) => Ok(text(value).into_iter().collect()),
    }
}

/// Records that every absent claim may exist at the UserInfo endpoint.
pub(crate) fn mark_user_info_failed(claims: &mut Claims) {
    match claims.get_mut(CLAIM_NAMES) {
        Some(Value::Object(names)) => names.insert(ANY_CLAIM.to_owned(), json!("userinfo")),
        _ => claims.insert(CLAIM_NAMES.to_owned(), json!({ ANY_CLAIM: "userinfo" })),
    };
}

/// A key can have dots of its own, as URLs and client ids have. The longest key that leads to a
/// value wins.
fn find<'a>(object: &'a Claims, path: &str) -> Option<&'a Value> {
    object.get(path).or_else(|| {
        let inside = |(dot, _)| find(object.get(&path[..dot])?.as_object()?, &path[dot + 1..]);
        path.rmatch_indices('.').find_map(inside)
    })
}

fn why_absent(claims: &Claims, name: &str) -> ClaimError {
    let is_elsewhere =
        |name| claims.get(CLAIM_NAMES).is_some_and(|names| names.get(name).is_some());
    if is_elsewhere(name) || name == "groups" && claims.contains_key("hasgroups") {
        ClaimError::LeftOut
    } else if is_elsewhere(ANY_CLAIM) {
        ClaimError::NoUserInfo
    } else {
        ClaimError::Missing
    }
}

fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(claims: &Value, name: &str) -> Result<String, ClaimError> {
        claim(claims.as_object().unwrap(), name).map(|values| values.join(" "))
    }

    #[test]
    fn dots_lead_into_objects_or_belong_to_a_key() {
        let claims = json!({
            "realm_access": { "roles": ["a", "b"] },
            "resource_access": { "builds.example.com": { "roles": "c" }, "builds": {} },
            "https://example.com/team": "d",
            "x.y": "outer", "x": { "y": "inner" },
        });
        for (name, expected) in [
            ("realm_access.roles", Ok("a b")),
            ("resource_access.builds.example.com.roles", Ok("c")),
            ("https://example.com/team", Ok("d")),
            ("x.y", Ok("outer")),
            ("realm_access", Ok("")),
            ("roles", Err(ClaimError::Missing)),
            ("realm_access.roles.a", Err(ClaimError::Missing)),
            (".é.", Err(ClaimError::Missing)),
        ] {
            assert_eq!(read(&claims, name), expected.map(str::to_owned), "{name}");
        }
    }

    #[test]
    fn an_address_counts_unless_the_issuer_denies_it() {
        for proof in EMAIL_VERIFIED_CLAIMS {
            let email = |answer| read(&json!({ "email": "a@b", proof: answer }), "email");
            for answer in [json!(true), json!("True"), json!("1"), Value::Null] {
                assert_eq!(email(answer), Ok("a@b".to_owned()));
            }
            for answer in [json!(false), json!("false"), json!("0")] {
                assert_eq!(email(answer), Err(ClaimError::Unverified));
            }
        }
    }

    #[test]
    fn a_claim_that_was_left_out_is_not_missing() {
        assert_eq!(read(&json!({ "hasgroups": true }), "groups"), Err(ClaimError::LeftOut));
        let mut claims = json!({ "_claim_names": { "groups": "src1" }, "name": "Ann" });
        assert_eq!(read(&claims, "roles"), Err(ClaimError::Missing));
        mark_user_info_failed(claims.as_object_mut().unwrap());
        assert_eq!(
            ["groups", "roles", "name"].map(|name| read(&claims, name)),
            [Err(ClaimError::LeftOut), Err(ClaimError::NoUserInfo), Ok("Ann".to_owned())]
        );
    }
}
