//! The pages that show trends across many builds. `bbb-trends` computes what they show.

mod answer;
mod cache;
mod cache_causes;
mod capacity;
mod change;
mod cost;
mod csv;
mod data;
mod flaky;
mod layout;
mod queries;
mod query_result;
mod summary;
mod test_history;
mod trends;

use crate::routes::Routes;

pub use queries::S3Server;

pub(crate) fn routes(routes: &mut Routes) {
    routes.asset(bbb_html::chart::CSS);
    routes.get("/trends", trends::page);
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
    routes.get("/cost", cost::usage);
    routes.get("/cost/savings", cost::savings);
    routes.get("/capacity", capacity::page);
    routes.get("/data", data::query);
    routes.get("/data/tables", data::tables);
    routes.get("/data/tools", data::tools);
}
