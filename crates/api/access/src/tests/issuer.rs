//! An OpenID issuer on loopback. It exchanges any code for an ID token that is the code itself.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};

use crate::entries::now;

pub(crate) struct Issuer {
    pub(crate) url: String,
}

impl Issuer {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server = Self { url: url.clone() };
        std::thread::spawn(move || listener.incoming().for_each(|it| server.answer(&it.unwrap())));
        Self { url }
    }

    /// A valid token for the audience `builds`, with `changes` to its claims.
    pub(crate) fn token(&self, changes: &Value) -> String {
        let mut claims =
            json!({ "iss": self.url, "aud": "builds", "sub": "ann", "exp": now() + 3600 });
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let signed =
            [json!({ "alg": "EdDSA" }), claims].map(|it| BASE64.encode(it.to_string())).join(".");
        format!("{signed}.{}", BASE64.encode(key().sign(signed.as_bytes())))
    }

    /// One document serves for discovery, as the key set, and as the token response.
    fn answer(&self, mut stream: &TcpStream) {
        let mut reader = BufReader::new(stream);
        let head = (&mut reader).lines().map_while(Result::ok).take_while(|it| !it.is_empty());
        let length = head.filter_map(|it| it.strip_prefix("content-length: ")?.parse().ok()).last();
        let form = std::io::read_to_string(reader.take(length.unwrap_or(0))).unwrap();
        let url = &self.url;
        let document = json!({
            "issuer": url, "jwks_uri": url, "authorization_endpoint": url, "token_endpoint": url,
            "keys": [{ "kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(key().public_key()) }],
            "id_token": parameter(&form, "code"),
        });
        let _may_have_left =
            stream.write_all(format!("HTTP/1.0 200 OK\r\n\r\n{document}").as_bytes());
    }
}

/// A value in a query or a form.
pub(crate) fn parameter<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

fn key() -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[1; 32]).unwrap()
}
