use super::*;

const HOLD: Duration = Duration::from_secs(300);

/// A runner is the id of the call that has started it.
type TestPool = Arc<Pool<&'static str>>;

#[derive(Clone, Copy, Default)]
struct TestCall {
    id: &'static str,
    job: &'static str,
    checkout: &'static str,
    secret: Option<&'static str>,
    previous: Option<&'static str>,
    tools: Option<u64>,
    is_fresh: bool,
    is_of_ci: bool,
}

fn call(id: &'static str, job: &'static str) -> TestCall {
    TestCall { id, job, checkout: job, ..TestCall::default() }
}

fn begin(
    pool: &TestPool,
    call: TestCall,
) -> Result<(BusyEntry<&'static str>, Found<&'static str>), Loss> {
    pool.take(Wanted {
        key: RunnerKey {
            owner: Owner::Caller("ci".into()),
            image: None,
            host_tools: call.tools,
            user: User::DEFAULT,
            network: Network::Loopback,
        },
        id: call.id,
        grant: &CallGrant { checkout: call.checkout.into(), ..CallGrant::default() },
        options: &CallOptions {
            job: call.job.into(),
            previous_call: call.previous.map(Into::into),
            is_fresh: call.is_fresh,
            is_of_ci: call.is_of_ci,
            ..CallOptions::default()
        },
        secrets: call.secret.map(|value| ("KEY".into(), value.into())).into_iter().collect(),
        state: RunnerState::default(),
    })
}

/// Runs the call to its end, and says which runner it has had.
fn run(pool: &TestPool, call: TestCall) -> String {
    let (entry, found) = match begin(pool, call) {
        Ok(begun) => begun,
        Err(loss) => return format!("{loss:?}"),
    };
    let (runner, how) = match found {
        Found::Own(runner) if entry.loss.is_none() => (runner, "own"),
        Found::Own(runner) => (runner, "own without the previous call"),
        Found::OfAnotherJob(runner) => (runner, "passed"),
        Found::Nothing(_) => (call.id, "new"),
    };
    entry.put_back(runner, 0);
    format!("{how} {runner}")
}

#[tokio::test(start_paused = true)]
async fn a_runner_passes_to_another_job_only_after_its_hold() {
    let pool = Arc::new(Pool::new(HOLD));
    assert_eq!([call("a1", "a"), call("b1", "b")].map(|it| run(&pool, it)), ["new a1", "new b1"]);
    tokio::time::advance(HOLD - Duration::from_secs(1)).await;
    assert_eq!(run(&pool, call("b2", "b")), "own b1");
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(run(&pool, call("c1", "c")), "passed a1");
    assert_eq!(run(&pool, call("a2", "a")), "new a2");
    tokio::time::advance(HOLD).await;
    assert_eq!(run(&pool, TestCall { previous: Some("b2"), ..call("b3", "b") }), "own b1");
    let elsewhere = TestCall { previous: Some("b4"), ..call("b5", "b") };
    assert_eq!(run(&pool, elsewhere), "own without the previous call b1");
}

#[tokio::test(start_paused = true)]
async fn a_secret_stays_with_its_job_and_with_jobs_that_have_it() {
    let pool = Arc::new(Pool::new(HOLD));
    let with_secret = |call| TestCall { secret: Some("value"), ..call };
    assert_eq!(run(&pool, call("a1", "a")), "new a1");
    assert_eq!(run(&pool, with_secret(call("a2", "a"))), "own a1");
    let (entry, found) = begin(&pool, call("a3", "a")).unwrap();
    assert!(matches!(found, Found::Own(_)) && entry.secret_values == ["value"]);
    entry.put_back("a1", 0);
    assert_eq!(run(&pool, TestCall { checkout: "guessed", ..call("x1", "a") }), "new x1");
    tokio::time::advance(HOLD).await;
    assert_eq!(
        [call("b1", "b"), call("c1", "c")].map(|it| run(&pool, it)),
        ["passed x1", "new c1"]
    );
    assert_eq!(run(&pool, with_secret(call("d1", "d"))), "passed a1");
}

#[tokio::test(start_paused = true)]
async fn a_call_beside_another_leaves_the_job_its_first_runner() {
    let pool = Arc::new(Pool::new(HOLD));
    let (first, _) = begin(&pool, call("a1", "a")).unwrap();
    assert_eq!(run(&pool, call("a2", "a")), "new a2");
    first.put_back("a1", 0);
    assert_eq!(run(&pool, TestCall { previous: Some("a2"), ..call("a3", "a") }), "own a1");
    assert_eq!(run(&pool, call("b1", "b")), "passed a2");
}

#[tokio::test(start_paused = true)]
async fn a_fresh_call_ends_only_its_own_runner() {
    let pool = Arc::new(Pool::new(HOLD));
    assert_eq!([call("a1", "a"), call("b1", "b")].map(|it| run(&pool, it)), ["new a1", "new b1"]);
    tokio::time::advance(HOLD).await;
    assert_eq!(run(&pool, TestCall { is_fresh: true, ..call("a2", "a") }), "new a2");
    assert_eq!(pool.of_idle(|runner, _| Some(*runner)), ["a2", "b1"]);
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_jobs_keeps_its_runners_while_they_are_held() {
    let pool = Arc::new(Pool::new(HOLD));
    for number in 0..=MAX_RUNNERS {
        let job = number.to_string().leak();
        run(&pool, call(job, job));
    }
    assert_eq!(pool.states().len(), MAX_RUNNERS);
    tokio::time::advance(HOLD).await;
    pool.trim();
    assert_eq!(pool.states().len(), MAX_IDLE_RUNNERS);
}

#[tokio::test(start_paused = true)]
async fn a_step_of_ci_gets_the_runner_of_the_earlier_steps_or_none() {
    let pool = Arc::new(Pool::new(HOLD));
    let step = |id, previous| TestCall { previous, is_of_ci: true, ..call(id, "a") };
    let (first, _) = begin(&pool, step("a1", None)).unwrap();
    assert_eq!(run(&pool, step("a2", None)), "Busy");
    first.put_back("a1", 0);
    assert_eq!(run(&pool, step("a3", Some("elsewhere"))), "OtherRunner");
    tokio::time::advance(HOLD).await;
    assert_eq!(run(&pool, call("b1", "b")), "passed a1");
    tokio::time::advance(HOLD).await;
    assert_eq!(run(&pool, step("a4", Some("a1"))), "Gone");
    assert_eq!(run(&pool, TestCall { is_fresh: true, ..step("a5", Some("a1")) }), "new a5");
    assert_eq!(run(&pool, step("a6", Some("a5"))), "own a5");
}

#[tokio::test(start_paused = true)]
async fn after_an_update_of_the_tools_a_runner_serves_only_its_ci_job() {
    let pool = Arc::new(Pool::new(HOLD));
    let step = |id, job, tools| TestCall { tools: Some(tools), is_of_ci: true, ..call(id, job) };
    assert_eq!(run(&pool, step("a1", "a", 1)), "new a1");
    assert_eq!(run(&pool, step("a2", "a", 2)), "own a1");
    tokio::time::advance(HOLD).await;
    assert_eq!(run(&pool, step("b1", "b", 2)), "new b1");
}
