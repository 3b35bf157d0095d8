//! Sends an external worker's reports about its tools to a node, which passes them on to the
//! leader.

use std::{fmt, sync::Arc, time::Duration};

use bbb_dyn_async::dyn_async;
use bbb_inventory::{Answer, Leader, Report};
use bbb_scheduler::WorkerOffer;
use bbb_work_wire::proto::{ToolAnswer, ToolReport};
use http::uri::PathAndQuery;
use prost::Message as _;
use tokio::time::timeout;
use tonic::{Extensions, Request, client::Grpc, metadata::MetadataMap};
use tonic_prost::ProstCodec;

use crate::client::ClusterClient;

const REPORT_TOOLS: &str = "/bbb.peer.v1.ExternalWorkers/ReportTools";
const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct RemoteLeader {
    pub(crate) cluster: Arc<ClusterClient>,
    pub(crate) offer: WorkerOffer,
}

#[dyn_async]
impl Leader for RemoteLeader {
    async fn exchange(&self, report: Report) -> Option<Answer> {
        // A worker that is not attached takes no actions, so its tools must not count.
        if !self.cluster.is_attached() {
            return None;
        }
        let headers = MetadataMap::from_headers(self.cluster.headers.borrow().clone());
        let offer = Some(self.offer.clone().into());
        let report = ToolReport { encoded: report.encode_to_vec().into(), offer };
        let request = Request::from_parts(headers, Extensions::new(), report);
        let mut client = Grpc::new(self.cluster.connection.clone().into_channel());
        let calling = async {
            client.ready().await.ok()?;
            let path = PathAndQuery::from_static(REPORT_TOOLS);
            client.unary(request, path, ProstCodec::default()).await.ok()
        };
        let ToolAnswer { encoded } = timeout(TIMEOUT, calling).await.ok()??.into_inner();
        Answer::decode(encoded).ok()
    }
}

impl fmt::Debug for RemoteLeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RemoteLeader").finish_non_exhaustive()
    }
}
