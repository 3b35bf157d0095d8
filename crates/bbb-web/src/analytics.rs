//! The pages that show trends across many builds. `bbb-trends` computes what they show.

mod cache;
mod capacity;
mod change;
mod cost;
mod data;
mod flaky;
mod layout;
mod queries;
mod summary;
mod test_history;
mod trends;

use crate::routes::Routes;

pub(crate) fn routes(routes: &mut Routes) {
    routes.asset(bbb_html::chart::CSS);
    routes.get("/trends", trends::page);
    routes.get("/summary", summary::page);
    routes.get("/tests", |visit| test_history::page(visit, test_history::grid));
    routes.get("/tests/slow", |visit| test_history::page(visit, test_history::slowest));
    routes.get("/tests/timeouts", |visit| test_history::page(visit, test_history::near_timeout));
    routes.get("/tests/stable", |visit| test_history::page(visit, test_history::never_failed));
    routes.get("/tests/flaky", flaky::ranking);
    routes.get("/tests/flaky/logs", flaky::logs);
    routes.get("/cache", |visit| cache::page(visit, cache::overview));
    routes.get("/cache/targets", |visit| cache::page(visit, cache::targets));
    routes.get("/cache/determinism", |visit| cache::page(visit, cache::determinism));
    routes.get("/cache/evictions", |visit| cache::page(visit, cache::evictions));
    routes.get("/cost", cost::usage);
    routes.get("/cost/savings", cost::savings);
    routes.get("/capacity", capacity::page);
    routes.get("/data", data::query);
    routes.get("/data/tables", data::tables);
    routes.get("/data/tools", data::tools);
}
