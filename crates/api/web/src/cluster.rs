//! The routes of the pages about the cluster's present state: the front page, the queue and the
//! nodes.

mod calls;
mod external_workers;
mod headlines;
mod nodes;
mod notices;
mod overview;
mod queue;
mod refused_actions;
pub(crate) mod runners;
mod state;
mod suspects;

use std::sync::Arc;

use crate::routes::Routes;

pub(crate) fn routes(routes: &mut Routes) {
    let refused_actions = Arc::default();
    let overview = move |request| overview::page(request, Arc::clone(&refused_actions));
    routes.get("/", overview.clone());
    routes.get("/index", overview);
    routes.get("/queue", queue::page);
    routes.get("/nodes", nodes::list);
    routes.get("/nodes/{name}", nodes::page);
}
