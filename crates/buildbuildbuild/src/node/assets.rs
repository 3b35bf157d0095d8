//! Connects the Remote Asset API to the cluster: tells the downloader which addresses are the
//! cluster's own, so that clients cannot fetch from them, and forwards each fetch to the node that
//! owns the asset.

use std::{
    io,
    net::{IpAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use bbb_assets::{AssetKind, FetchPolicy, IsOwn, OriginClient};
use bbb_digest::Digest;
use bbb_dyn_async::dyn_async;
use bbb_flags::FetchFlags;
use bbb_grpc::asset;
use bbb_membership::ClusterView;
use bbb_node_rpc::assets::{Asset, SharedAssets};
use bbb_reapi::proto::asset::{FetchBlobRequest, FetchBlobResponse};
use rustix::io::Errno;
use tokio::sync::watch;

use crate::node::addresses::of_members;

/// Creates the client for downloads of assets and images.
pub(crate) fn origins(
    flags: &FetchFlags,
    view: Option<watch::Receiver<Arc<ClusterView>>>,
) -> OriginClient {
    let is_own: IsOwn = Arc::new(move |address| {
        let is_member =
            view.as_ref().is_some_and(|view| of_members(&view.borrow()).any(|it| it == address));
        is_member || is_local_address(address)
    });
    let policy = FetchPolicy::new(flags.allow.clone(), flags.only.clone(), is_own);
    OriginClient::from_env(policy)
}

/// Forwards fetches from the gRPC service to the node that owns the asset.
#[derive(Debug)]
pub(crate) struct AssetForwarder(pub(crate) SharedAssets);

#[dyn_async]
impl asset::AssetForwarder for AssetForwarder {
    async fn fetch(
        &self,
        kind: AssetKind,
        key: Digest,
        timeout: Duration,
        request: FetchBlobRequest,
    ) -> Option<FetchBlobResponse> {
        let asset = match kind {
            AssetKind::Blob => Asset::Blob,
            AssetKind::Directory => Asset::Directory,
        };
        self.0.fetch(asset, key, request, timeout).await
    }
}

/// Tests whether `address` is local by binding to it. Inconclusive errors, such as running out of
/// descriptors, count as local to be safe.
fn is_local_address(address: IpAddr) -> bool {
    match UdpSocket::bind((address, 0)) {
        Ok(_) => true,
        Err(error) => !is_foreign_address_error(&error),
    }
}

/// Whether a bind error means that no interface has the address or its family.
fn is_foreign_address_error(error: &io::Error) -> bool {
    let code = error.raw_os_error().map(Errno::from_raw_os_error);
    matches!(code, Some(Errno::ADDRNOTAVAIL | Errno::AFNOSUPPORT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_this_machine() {
        assert!(is_local_address("127.0.0.1".parse().unwrap()));
        assert!(!is_local_address("192.0.2.1".parse().unwrap()));
        for (errno, expected) in [
            (Errno::ADDRNOTAVAIL, true),
            (Errno::AFNOSUPPORT, true),
            (Errno::MFILE, false),
            (Errno::NOBUFS, false),
        ] {
            assert_eq!(is_foreign_address_error(&errno.into()), expected, "{errno}");
        }
    }
}
