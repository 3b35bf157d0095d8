//! Tests of the frames between the node and its launcher. Generated paths and arguments are
//! arbitrary bytes.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::message::{Call, LaunchRequest, Report};
use crate::{ExecRoot, Limits, SkippedMounts};

fn text() -> impl Strategy<Value = OsString> {
    prop::collection::vec(any::<u8>(), 0..20).prop_map(OsString::from_vec)
}

fn path() -> impl Strategy<Value = PathBuf> {
    text().prop_map(PathBuf::from)
}

prop_compose! {
    fn orders()(
        (id, network, timeout) in any::<(u64, bool, Option<Duration>)>(),
        (memory_bytes, processes) in any::<(Option<u64>, Option<u32>)>(),
        arguments in prop::collection::vec(text(), 0..4),
        environment in prop::collection::vec((text(), text()), 0..4),
        lowers in prop::collection::vec(path(), 0..3),
        paths in prop::collection::vec(path(), 7),
    ) -> LaunchRequest {
        LaunchRequest {
            id,
            arguments,
            environment,
            root: if network {
                ExecRoot::Plain(paths[0].clone())
            } else {
                ExecRoot::Overlay { lowers, upper: paths[0].clone(), work: paths[1].clone() }
            },
            mount_point: paths[2].clone(),
            image: network.then(|| crate::ImageRoot { files: paths[1].clone(), upper: paths[2].clone(), work: paths[3].clone() }),
            user: crate::User::DEFAULT,
            devices: paths[4..].to_vec(),
            skipped_mounts: SkippedMounts { tmp: network, sys: !network },
            working_directory: paths[3].clone(),
            temporary: paths[4].clone(),
            stdout: paths[5].clone(),
            stderr: paths[6].clone(),
            has_pipes: !network,
            is_session: network,
            has_top_layer: network,
            watches_links_and_renames: network,
loopback_port: None, secrets: Vec::new(),
            trial: None,
            network: if network { crate::Network::Bridge } else { crate::Network::Loopback },
            caches: vec![crate::CacheMount { folder: paths[1].clone(), point: paths[2].clone() }],
            timeout,
            grace: Duration::from_secs(1),
            limits: Limits { memory_bytes, processes, ..Limits::default() },
        }
    }
}

proptest! {
    #[test]
    fn orders_round_trip(launch in orders(), cut in any::<prop::sample::Index>()) {
        let expected = format!("{launch:?}");
        let frame = to_frame(&Call::Run(Box::new(launch))).unwrap();
        // The stream may be cut anywhere.
        let cut = cut.index(frame.len());
        let mut received = frame[..cut].to_vec();
        prop_assert!(next_body(&mut received).unwrap().is_none());
        received.extend_from_slice(&frame[cut..]);
        let body = next_body(&mut received).unwrap().unwrap();
        prop_assert!(received.is_empty());
        let Call::Run(launch) = from_body::<Call>(&body).unwrap() else { panic!("another call") };
        prop_assert_eq!(format!("{launch:?}"), expected);
        // A truncated message is invalid.
        prop_assert!(from_body::<Call>(&body[..body.len() - 1]).is_err());
        // So is one with trailing bytes.
        prop_assert!(from_body::<Call>(&[&body[..], &[0]].concat()).is_err());
    }

    #[test]
    fn random_bytes_do_not_panic_the_decoder(noise in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = from_body::<Call>(&noise);
        let _ = from_body::<Report>(&noise);
        let _ = next_body(&mut noise.clone());
    }
}

#[test]
fn frames_are_bounded() {
    let long = Report::Failed { id: 1, what: "x".repeat(MAX_FRAME_BYTES), code: 0 };
    assert!(to_frame(&long).is_err());
    assert!(next_body(&mut vec![255; 8]).is_err());
    assert!(read_body(&mut &[255u8; 8][..]).is_err());
    assert!(read_body(&mut &[][..]).unwrap().is_none());
}
