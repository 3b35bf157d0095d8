//! The routes of the pages that browse directories and files in the CAS by their digests.

mod blob;
mod tree;

pub(crate) use tree::DirectoryListing;

use crate::routes::Routes;

pub(crate) fn routes(routes: &mut Routes) {
    routes.get_filtered_by_instance("/tree/{function}/{hash}/{size}", tree::page);
    routes.get_filtered_by_instance("/blob/{function}/{hash}/{size}", blob::page);
    routes.get_filtered_by_instance("/raw/{function}/{hash}/{size}", blob::download);
}
