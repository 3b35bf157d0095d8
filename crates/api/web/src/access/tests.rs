use super::*;

fn secret() -> Secret {
    Secret::new("x-key", "a=b")
}

fn headers(name: &'static str, value: &str) -> HeaderMap {
    HeaderMap::from_iter([(http::HeaderName::from_static(name), value.parse().unwrap())])
}

#[test]
fn token_opens_only_its_grant_until_it_expires() {
    let token = secret().key_typed("a=b").unwrap().issue(Grant::Build("one"), 100);
    assert!(secret().accepts(&token, Grant::Build("one"), 99));
    assert!(!secret().accepts(&token, Grant::Build("one"), 100));
    assert!(!secret().accepts(&format!("9{token}"), Grant::Build("one"), 99));
    assert!(!secret().accepts(&token, Grant::Build("two"), 99));
    assert!(!secret().accepts(&token, Grant::Session, 99));
    assert!(!Secret::new("x-key", "rotated").accepts(&token, Grant::Build("one"), 99));
    assert!((0..token.len()).all(|end| !secret().accepts(&token[..end], Grant::Build("one"), 0)));
}

#[test]
fn header_or_session_makes_a_member() {
    let access = Access { secret: Some(secret()), ..Access::default() };
    let cookie = format!(
        "other=é; bbb_session={}",
        secret().key_typed("a=b").unwrap().issue(Grant::Session, 100)
    );
    assert_eq!(access.reader(&headers("x-key", "a=b"), 0), Reader::Member);
    assert_eq!(access.reader(&headers("x-key", "a=c"), 0), Reader::Guest);
    assert_eq!(access.reader(&headers("cookie", &cookie), 99), Reader::SignedIn);
    assert_eq!(access.reader(&headers("cookie", &cookie), 100), Reader::Guest);
}

#[test]
fn value_may_be_typed_with_its_name_and_spaces() {
    assert!(
        [" a=b\n", "x-key=a=b", "X-Key: a=b"].iter().all(|it| secret().key_typed(it).is_some())
    );
    assert!(!["", "b", "x-key="].iter().any(|it| secret().key_typed(it).is_some()));
}

#[test]
fn unprotected_loopback_refuses_foreign_names() {
    let public_url = Some("https://builds.example".to_owned());
    let access = Access { loopback: true, public_url, ..Access::default() };
    let allows = |host: &str| access.allows_host(&host.parse().unwrap());
    assert!(["localhost:1", "127.0.0.1:1", "[::1]:1", "Builds.Example"].into_iter().all(allows));
    assert!(!["a.example", "localhost.example", "127.0.0.1.example"].into_iter().any(allows));
}

#[test]
fn forms_must_come_from_the_same_origin() {
    let host = Authority::from_static("node:1234");
    let allows = |origin| Access::default().allows_origin(&headers("origin", origin), &host);
    assert!(allows("http://node:1234"));
    assert!(!["null", "http://node:80", "http://other:1234"].into_iter().any(allows));
}

#[test]
fn a_token_ends_with_the_value_that_its_holder_knew() {
    let both = Secret::new("x-key", "old").or("x-key", "new");
    let [old, new] = ["old", "new"].map(|it| both.key_typed(it).unwrap().issue(Grant::Session, 9));
    assert!(both.accepts(&old, Grant::Session, 1));
    let rotated = Secret::new("x-key", "new");
    assert!(rotated.accepts(&new, Grant::Session, 1));
    assert!(!rotated.accepts(&old, Grant::Session, 1));
}
