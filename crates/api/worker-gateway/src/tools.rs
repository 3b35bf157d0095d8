//! Passes an external worker's reports about its tools on to the leader, under the name and the
//! pools that the policy gives the worker.

use bbb_inventory::Report;
use bbb_work_wire::{
    proto::{ToolAnswer, ToolReport},
    required,
};
use prost::Message as _;
use tonic::Status;

use crate::{Gateway, admission::AuthenticatedWorker};

impl Gateway {
    pub(crate) async fn report_tools(
        &self,
        worker: &AuthenticatedWorker,
        ToolReport { encoded, offer }: ToolReport,
    ) -> Result<ToolAnswer, Status> {
        let malformed = || Status::invalid_argument("the report is malformed");
        let offer = worker.offer(required("offer", offer).map_err(|_| malformed())?)?;
        if self.refuses_default_image(&offer) {
            return Err(Status::failed_precondition("the worker gets no action without an image"));
        }
        let report = Report {
            pools: bbb_worker::served_pools(&offer.platform),
            worker: offer.name,
            ..Report::decode(encoded).map_err(|_| malformed())?
        };
        let answer = self.inventory.exchange(report).await;
        let answer =
            answer.ok_or_else(|| Status::unavailable("the leader has not taken the report"))?;
        Ok(ToolAnswer { encoded: answer.encode_to_vec().into() })
    }
}
