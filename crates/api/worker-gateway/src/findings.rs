//! Collects an external worker's health findings for the scheduler: those that it reports, and
//! those that only its node can detect (an expiring token, a wrong default image).

use std::time::Duration;

use bbb_platform::{
    names::{IMAGE, IMAGE_SCHEME},
    redacted,
};
use bbb_scheduler::{
    WorkerOffer,
    findings::{DEFAULT_IMAGE_DIFFERS, TOKEN_EXPIRING, WorkerFindings},
};

use crate::{Gateway, admission::AuthenticatedWorker};

/// The limits on what a worker reports, which every snapshot of the scheduler repeats.
const MAX_REPORTED: usize = 16;
const MAX_TEXT_BYTES: usize = 512;

/// The findings of one stream.
#[derive(Default)]
pub(crate) struct RelayedFindings {
    of_worker: WorkerFindings,
    /// The findings last sent to the scheduler.
    relayed: WorkerFindings,
}

impl RelayedFindings {
    /// Replaces the findings that the worker has reported, cut to the limits.
    pub(crate) fn receive(&mut self, reported: &WorkerFindings) {
        let cut = |text: &str| text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned();
        let reported = reported.iter().take(MAX_REPORTED);
        self.of_worker = reported.map(|(kind, cause)| (cut(kind), cut(cause))).collect();
    }

    /// All findings, if they have changed since the last call.
    pub(crate) fn changed(&mut self, of_node: WorkerFindings) -> Option<WorkerFindings> {
        let all: WorkerFindings = self.of_worker.clone().into_iter().chain(of_node).collect();
        (std::mem::replace(&mut self.relayed, all.clone()) != all).then_some(all)
    }
}

impl Gateway {
    /// The findings about a worker that only this node can detect.
    pub(crate) fn findings(
        &self,
        worker: &AuthenticatedWorker,
        offer: &WorkerOffer,
    ) -> WorkerFindings {
        let token = worker
            .expiring_in()
            .map(|left| (TOKEN_EXPIRING, format!("its token expires within {}", rounded_up(left))));
        let image = self.refuses_default_image(offer).then(|| {
            let own = self.default_image.as_deref().map_or("none", |it| redacted(IMAGE, it));
            let asked = redacted(IMAGE, &offer.tools);
            (DEFAULT_IMAGE_DIFFERS, format!("--default_image is {asked}, but its node has {own}"))
        });
        token.into_iter().chain(image).map(|(kind, cause)| (kind.to_owned(), cause)).collect()
    }

    /// Whether the worker would ask for a default image that this node does not pull for it.
    pub(crate) fn refuses_default_image(&self, offer: &WorkerOffer) -> bool {
        offer.tools.starts_with(IMAGE_SCHEME) && self.default_image.as_ref() != Some(&offer.tools)
    }
}

fn rounded_up(time: Duration) -> String {
    let units = [(24 * 3600, "days"), (3600, "hours"), (60, "minutes")];
    match units.into_iter().find(|(seconds, _)| time.as_secs() > *seconds) {
        Some((seconds, unit)) => format!("{} {unit}", time.as_secs().div_ceil(seconds)),
        None => "a minute".to_owned(),
    }
}
