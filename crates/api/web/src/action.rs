//! The pages of one action: overview, inputs, why it was not cached, and its runs.

mod output;
mod overview;
mod runs;
mod subject;
mod why;
mod why_text;

use self::subject::Subject;
use crate::files::Listing;
use crate::routes::Routes;
use crate::visit::{Answer, Visit};

pub(crate) fn routes(routes: &mut Routes) {
    routes.get("/a/{function}/{hash}/{size}", overview::page);
    routes.get("/a/{function}/{hash}/{size}/inputs", inputs);
    routes.get("/a/{function}/{hash}/{size}/why", why::page);
    routes.get("/a/{function}/{hash}/{size}/runs", runs::page);
    routes.get("/why", why_text::answer);
}

async fn inputs(visit: Visit) -> Answer {
    let subject = Subject::read(&visit).await?;
    let mut listing = None;
    if let Some(action) = &subject.action {
        let stored = &subject.stored;
        if stored.stores.cas.find_missing(&[action.input_root]).await?.is_empty() {
            listing = Some(Listing::read(&visit, stored, action.input_root).await?);
        }
    }
    visit.answer(&listing, |listing| {
        subject.page("inputs").body(match listing {
            Some(listing) => listing.draw(&visit.url),
            None => bbb_html::empty(
                "The inputs are not in the cache",
                "They were evicted, or the client ran the action itself and did not upload them.",
            ),
        })
    })
}
