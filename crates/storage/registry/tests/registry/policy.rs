//! The operator's settings: allowed images, digests, sizes, addresses and mirrors.

use bbb_registry::{ImageSource as _, Mirror, Settings};

use crate::{
    logins::{basic, require, write_config},
    rig::{
        Rig, assert_absent, assert_refused, assert_unreachable, fetch, forgetful, pull,
        with_password,
    },
    server::{Response, Server, digest, name},
};

fn mirror_of(registry: &str, mirror: &Server) -> Vec<Mirror> {
    vec![format!("{registry}=http://{}", mirror.host).parse().unwrap()]
}

#[tokio::test]
async fn the_policy_also_applies_to_recorded_images() {
    let server = Server::start().await;
    let rig = Rig::new();
    server.push("1", &[&[0; 60], &[1; 41]]);
    let tag = pull(server.reference(":1"));
    let small = || rig.start(Settings { max_packed_bytes: 100, ..Settings::default() });
    assert_refused(
        fetch(&small(), &tag).await,
        "have 101 bytes, which is more than this node's limit of 100",
    );
    assert_eq!(server.count("/blobs/"), 1, "only the configuration");

    let pinned =
        pull(fetch(&rig.start(Settings::default()), &tag).await.unwrap().digest_reference.clone());
    assert_refused(small().resolve(&pinned).await, "limit of 100");
    let digests = rig.start(Settings { require_digests: true, ..Settings::default() });
    assert_refused(digests.resolve(&tag).await, "(--require_image_digests): use docker://");
    digests.resolve(&pinned).await.unwrap();
    let allowed = vec![format!("{}/other", server.host).parse().unwrap()];
    let restricted = rig.start(Settings { allowed, ..Settings::default() });
    assert_refused(
        restricted.resolve(&pinned).await,
        "not among the allowed images (--allowed_images)",
    );
}

#[tokio::test]
async fn a_private_address_needs_to_be_named_once() {
    let server = Server::start().await;
    let tokens = Server::start().await;
    let rig = Rig::new();
    server.push("1", &[b"a"]);
    let tag = pull(server.reference(":1"));
    let refused = rig.start_allowing(&[], Settings::default()).resolve(&tag).await;
    assert_refused(refused, "is not public (--fetch_allow lists exceptions)");
    assert_eq!(server.requests().len(), 0);

    let allowed = vec![server.host.parse().unwrap()];
    let source = rig.start_allowing(&[], Settings { allowed, ..Settings::default() });
    fetch(&source, &tag).await.unwrap();

    let other = format!("http://{}/", tokens.host);
    for response in [
        Response::new(401, "").with("www-authenticate", format!("Bearer realm={other}")),
        Response::new(307, "").with("location", other),
    ] {
        server.script(move |_, _| response.clone());
        let tag = pull(server.reference(&format!(":{}", server.requests().len())));
        let expected = format!("{} leads to an address that is not public", tokens.host);
        assert_refused(source.resolve(&tag).await, &expected);
    }
    assert_eq!(tokens.requests().len(), 0);
}

#[tokio::test]
async fn a_loopback_registry_that_rejects_plain_http_is_asked_over_tls() {
    let rig = Rig::new();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let reference = format!("docker://{}/a", listener.local_addr().unwrap());
    let answer = async {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let mut first_bytes = Vec::new();
        for _ in 0..2 {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut buffer = [0; 8 << 10];
            assert!(stream.read(&mut buffer).await.unwrap() > 0);
            first_bytes.push(buffer[0]);
            stream.write_all(b"HTTP/1.0 400 Bad Request\r\n\r\n").await.unwrap();
        }
        first_bytes
    };
    let source = rig.start(Settings::default());
    let pull = pull(reference);
    let (resolved, first_bytes) = tokio::join!(source.resolve(&pull), answer);
    assert_eq!(first_bytes, [b'G', 0x16], "a GET, then a TLS handshake");
    assert_refused(resolved, "TLS handshake with 127.0.0.1 failed");
}

#[tokio::test]
async fn a_mirror_serves_with_its_own_login_and_no_further_flag() {
    let mirror = Server::start().await;
    let rig = Rig::new();
    require(&mirror, "of-mirror");
    mirror.push("1", &[b"a"]);
    let mirrors = vec![format!("registry.test=http://{}/cache", mirror.host).parse().unwrap()];
    let config = write_config(&rig, &mirror, "of-mirror");
    let source = rig.start_allowing(&[], Settings { mirrors, config, ..Settings::default() });
    let pull = with_password(&pull("docker://registry.test/team/tools:1".into()), "of-client");
    let image = fetch(&source, &pull).await.unwrap();
    assert!(image.digest_reference.starts_with("docker://registry.test/team/tools@"), "{image:?}");
    for request in mirror.requests() {
        assert!(request.line.starts_with("GET /v2/cache/team/tools/"), "{request:?}");
        assert_ne!(request.header("authorization"), Some(&*basic("of-client")));
    }
}

#[tokio::test]
async fn the_registry_supplies_what_its_mirror_lacks_or_corrupts() {
    let server = Server::start().await;
    let mirror = Server::start().await;
    let rig = Rig::new();
    let mirrors = mirror_of(&server.host, &mirror);
    let source = rig.start(Settings { mirrors, ..Settings::default() });
    server.push("1", &[b"good", b"bad"]);
    mirror.add("", b"good");
    mirror.script(
        |request, usual| if request.is_for(b"bad") { Response::new(200, "BAD") } else { usual },
    );
    fetch(&source, &pull(server.reference(":1"))).await.unwrap();
    let downloads = |layer: &[u8]| [&mirror, &server].map(|it| it.count(&name(digest(layer))));
    assert_eq!((downloads(b"good"), downloads(b"bad")), ([1, 0], [1, 1]));
    rig.assert_has(b"bad").await;
    let both =
        format!("does not have the tag 2; the mirror {} does not have the tag 2", mirror.host);
    assert_absent(source.resolve(&pull(server.reference(":2"))).await, &both);
    // Only the mirror may have this one.
    mirror.script(|_, _| Response::new(503, ""));
    assert_refused(source.resolve(&pull(server.reference(":3"))).await, "503");
}

#[tokio::test]
async fn a_mirror_that_is_down_is_asked_last() {
    let server = Server::start().await;
    let mirror = Server::start().await;
    let rig = Rig::new();
    let source = rig.start(Settings { mirrors: mirror_of(&server.host, &mirror), ..forgetful() });
    server.push("1", &[b"a", b"b"]);
    mirror.script(|_, _| Response::new(503, ""));
    fetch(&source, &pull(server.reference(":1"))).await.unwrap();
    assert_eq!(mirror.count("/blobs/"), 0);

    require(&server, "unknown");
    let other = pull(server.reference(":2"));
    assert_unreachable(source.resolve(&other).await, "503");
    mirror.push("2", &[b"c"]);
    mirror.script(|_, usual| usual);
    fetch(&source, &other).await.unwrap();
}
