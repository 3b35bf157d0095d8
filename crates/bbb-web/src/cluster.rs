//! The cluster now: overview, queue and nodes.

mod attention;
mod nodes;
mod overview;
mod queue;
mod state;

use crate::routes::Routes;

pub(crate) fn routes(routes: &mut Routes) {
    routes.get("/", overview::page);
    routes.get("/index", overview::page);
    routes.get("/queue", queue::page);
    routes.get("/nodes", nodes::list);
    routes.get("/nodes/{name}", nodes::page);
}
