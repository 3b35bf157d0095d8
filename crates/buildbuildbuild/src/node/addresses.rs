//! The public addresses of the cluster's machines, which neither downloads nor runners with the
//! permission `internet` may reach. Workers read them at [`PATH`].
//!
//! External workers report no address, because one could close a package registry for everybody.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use axum::{Json, Router, http::StatusCode, routing::get};
use bbb_assets::is_public;
use bbb_membership::ClusterView;
use bbb_sockaddr::Interfaces;
use bbb_sync::{lock, with_causes};
use tokio::sync::watch;

pub(crate) const PATH: &str = "/cluster/addresses";

/// How long a list of the host's addresses is used. Every introduction needs it.
const MAX_AGE: Duration = Duration::from_secs(2);

/// The route at [`PATH`]. A single node has no `view`.
pub(crate) fn routes(view: Option<watch::Receiver<Arc<ClusterView>>>) -> Router {
    let list = async move || {
        let host = of_host().map_err(|why| (StatusCode::SERVICE_UNAVAILABLE, why + "\n"))?;
        let mut all = BTreeSet::from_iter(host);
        if let Some(view) = &view {
            all.extend(of_members(&view.borrow()).filter(|address| is_public(*address)));
        }
        Ok::<_, (StatusCode, String)>(Json(all))
    };
    Router::new().route("/cluster/addresses", get(list))
}

/// The addresses of the members, and of the nodes that gossip without being members.
pub(crate) fn of_members(view: &ClusterView) -> impl Iterator<Item = IpAddr> {
    let others = view.unreachable().iter().chain(view.refused()).map(|(id, _)| id);
    let ids = view.members().iter().map(|member| &member.id).chain(others);
    let reported = view.members().iter().flat_map(|member| &member.properties.public_addresses);
    ids.flat_map(|id| [id.port.ip(), id.gossip.ip()]).chain(reported.copied())
}

/// The public addresses of this machine's interfaces.
pub(crate) fn of_host() -> Result<Vec<IpAddr>, String> {
    static LATEST: Mutex<Option<(Instant, Vec<IpAddr>)>> = Mutex::new(None);
    let mut latest = lock(&LATEST);
    if let Some((_, addresses)) = latest.as_ref().filter(|(at, _)| at.elapsed() < MAX_AGE) {
        return Ok(addresses.clone());
    }
    let interfaces = Interfaces::of_host().map_err(|error| with_causes(&error))?;
    let all = interfaces.addresses().iter().map(|interface| interface.address.ip());
    let public = Vec::from_iter(all.filter(|address| is_public(*address)));
    *latest = Some((Instant::now(), public.clone()));
    Ok(public)
}
