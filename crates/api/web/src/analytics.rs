//! The routes of the pages about many builds: trends, tests, cache, cost, capacity, and the SQL query box.
//!
//! Each page but `/data` reads its period from the URL (`parameters`), gets a report from `bbb-trends`, and sends it
//! as JSON or draws it (`response`). `layout`, `cells` and `links` have what the pages share.

mod build_times;
mod cache;
mod cache_causes;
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
    routes.get("/trends", build_times::page);
    routes.get("/summary", summary::page);
    routes.get("/tests", |visit| test_history::page(visit, test_history::GRID));
    routes.get("/tests/slow", |visit| test_history::page(visit, test_history::SLOWEST));
    routes.get("/tests/timeouts", |visit| test_history::page(visit, test_history::NEAR_TIMEOUT));
    routes.get("/tests/stable", |visit| test_history::page(visit, test_history::NEVER_FAILED));
    routes.get("/tests/flaky", flaky::ranking);
    routes.get("/tests/flaky/logs", flaky::logs);
    routes.get("/cache", |visit| cache::page(visit, cache::OVERVIEW));
    routes.get("/cache/targets", |visit| cache::page(visit, cache::TARGETS));
    routes.get("/cache/determinism", |visit| cache::page(visit, cache::DETERMINISM));
    routes.get("/cache/evictions", |visit| cache::page(visit, cache::EVICTIONS));
    routes.get("/cache/tools", tool_caches::page);
    routes.get("/cost", cost::usage);
    routes.get("/cost/savings", cost::savings);
    routes.get("/capacity", capacity::page);
    routes.get("/data", data::query);
    routes.get("/data/tables", data::tables);
    routes.get("/data/tools", data::tools);
}
