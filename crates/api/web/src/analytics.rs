//! The routes of the pages about many builds: trends, tests, cache, cost, capacity, and the SQL
//! query box.
//!
//! Each page but `/data` reads its period from the URL (`parameters`), gets a report from
//! `bbb-trends`, and sends it as JSON or draws it (`response`). `layout`, `cells` and `links` have
//! what the pages share.

mod build_times;
mod cache;
mod cache_causes;
mod cache_reuse;
mod capacity;
mod cells;
mod cost;
mod csv;
mod data;
mod flaky;
mod layout;
mod links;
mod parameters;
mod query_result;
mod response;
mod slowdown;
mod sql_snippets;
mod summary;
mod test_history;
mod tool_caches;

use crate::routes::Routes;

pub(crate) fn routes(routes: &mut Routes) {
    routes.asset(bbb_html::chart::CSS);
    routes.get_filtered_by_instance("/trends", build_times::page);
    routes.get_filtered_by_instance("/summary", summary::page);
    for (path, tab) in test_history::TABS {
        routes.get_filtered_by_instance(path, move |request| test_history::page(request, tab));
    }
    routes.get_filtered_by_instance("/tests/flaky", flaky::ranking);
    routes.get_filtered_by_instance("/tests/flaky/logs", flaky::logs);
    for (path, tab) in cache::TABS {
        routes.get_filtered_by_instance(path, move |request| cache::page(request, tab));
    }
    routes.get_filtered_by_instance("/cache/tools", tool_caches::page);
    routes.get_filtered_by_instance("/cost", cost::usage);
    routes.get_filtered_by_instance("/cost/savings", cost::savings);
    routes.get("/capacity", capacity::page);
    routes.get_filtered_by_instance("/data", data::query);
    routes.get_filtered_by_instance("/data/tables", data::tables);
    routes.get("/data/tools", data::tools);
}
