//! Routes of an action's pages, below `/a/FUNCTION/HASH/SIZE`. There are four tabs: Overview,
//! Inputs, Why not cached, and Runs. `viewed` loads the data that they share. The short Inputs tab
//! is implemented here.

mod discarded;
mod output;
mod overview;
mod request_tally;
mod reuse;
mod runs;
mod viewed;
mod why;
mod why_text;

pub(crate) use self::output::OutputTail;
use self::viewed::ViewedAction;
use crate::addressed_blob::digest_text;
use crate::files::DirectoryListing;
use crate::request::{PageRequest, PageResult};
use crate::routes::Routes;

pub(crate) fn routes(routes: &mut Routes) {
    routes.get_filtered_by_instance("/a/{function}/{hash}/{size}", overview::page);
    routes.get_filtered_by_instance("/a/{function}/{hash}/{size}/inputs", inputs);
    routes.get("/a/{function}/{hash}/{size}/why", why::page);
    routes.get_filtered_by_instance("/a/{function}/{hash}/{size}/runs", runs::page);
    routes.get("/why", why_text::report_misses);
}

async fn inputs(request: PageRequest) -> PageResult {
    let viewed = ViewedAction::read(&request).await?;
    let mut listing = None;
    if let Some(action) = &viewed.action {
        let address = &viewed.address;
        if address.stores.cas.find_missing(&[action.input_root]).await?.is_empty() {
            let (root, action) = (action.input_root, digest_text(&address.digest));
            listing = Some(DirectoryListing::read(&request, address, root, &action).await?);
        }
    }
    request.respond(&listing, |listing| {
        viewed.page("inputs").body(match listing {
            Some(listing) => listing.draw(&request.url),
            None => bbb_html::empty(
                "The inputs are not in the cache",
                "They were evicted, or the client ran the action itself and did not upload them.",
            ),
        })
    })
}
