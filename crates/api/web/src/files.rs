//! The routes of the pages that browse directories and files in the CAS by their digests.

mod blob;
mod tree;

pub(crate) use tree::Listing;

use crate::routes::Routes;

pub(crate) fn routes(routes: &mut Routes) {
    routes.get("/tree/{function}/{hash}/{size}", tree::page);
    routes.get("/blob/{function}/{hash}/{size}", blob::page);
    routes.get("/raw/{function}/{hash}/{size}", blob::download);
}
