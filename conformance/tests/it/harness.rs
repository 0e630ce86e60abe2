//! Runs the tests of this program, as many at a time as the machine can take.
//!
//! Rust's own harness runs one test for each core. Most tests here wait for elections and timeouts, so that would leave
//! the machine idle. Instead, each test states its [`Load`]. The command line is that of Rust's harness.

use std::{
    env,
    panic::resume_unwind,
    process::ExitCode,
    sync::LazyLock,
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use forebay_conformance::peers::Missing;
use futures::{executor::block_on, future::LocalBoxFuture};
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use tokio::{sync::Semaphore, time::timeout};

use crate::settings::setting;

/// How much of the machine a test takes. Tests queue for their slots in roughly this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Load {
    /// The test mostly waits.
    Light,
    /// The test waits while its clients send requests all the time. It counts as two light tests.
    Medium,
    /// The test keeps a core busy, and has generous time limits. It runs beside the light tests, at a lower priority.
    Heavy,
    /// The test needs a core of its own: it measures rates, or writes so much that it would delay the syncs of others.
    OwnCore,
}

/// The light tests that run beside one heavy test.
const LIGHT_PER_CORE: u32 = 2;

/// The nice value of heavy tests. Their processes get a third of the CPU time of a light test's.
const HEAVY_NICENESS: i32 = 5;

/// The slots for tests that run at the same time.
struct Slots {
    light: Semaphore,
    heavy: Semaphore,
}

impl Slots {
    fn for_this_machine() -> Slots {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        Slots { light: Semaphore::new(cores * LIGHT_PER_CORE as usize), heavy: Semaphore::new(cores) }
    }

    /// Runs a test once its slots are free.
    fn run(&self, test: &Test) -> anyhow::Result<()> {
        let (light, heavy) = match test.load {
            Load::Light => (1, 0),
            Load::Medium => (2, 0),
            Load::Heavy => (0, 1),
            Load::OwnCore => (LIGHT_PER_CORE, 1),
        };
        let _slots = (block_on(self.light.acquire_many(light))?, block_on(self.heavy.acquire_many(heavy))?);
        let began = Instant::now();
        let run = || {
            if test.load == Load::Heavy {
                // On Linux this applies to the calling thread, and to the threads and processes that it starts.
                rustix::process::nice(HEAVY_NICENESS)?;
            }
            // The body comes first, because it may move this thread into a namespace that the runtime must inherit.
            let body = (test.body)();
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
            let limit = setting("TIME_LIMIT").map_or(Duration::MAX, Duration::from_secs);
            let ended = runtime.block_on(async { timeout(limit, body).await });
            ended.with_context(|| format!("the test did not end within {limit:?}"))?
        };
        // A new thread, because only root can undo a nice value. Its name appears in the message of a panic.
        let result = thread::scope(|scope| {
            let thread = thread::Builder::new().name(test.name().into()).spawn_scoped(scope, run)?;
            thread.join().unwrap_or_else(|panic| resume_unwind(panic))
        });
        if env::var_os("TIMES").is_some() {
            eprintln!("{} took {:.0?}", test.name(), began.elapsed());
        }
        result
    }
}

/// One test. [`tests!`] creates them.
pub(crate) struct Test {
    /// The path of the test, beginning with the name of the crate.
    pub(crate) path: &'static str,
    pub(crate) load: Load,
    pub(crate) body: fn() -> LocalBoxFuture<'static, anyhow::Result<()>>,
}

impl Test {
    fn name(&self) -> &'static str {
        self.path.trim_start_matches("it::")
    }
}

/// Defines `TESTS`, the tests of a module. A line is `Load name;` for an `async fn name()`, or `Load name = future;`.
macro_rules! tests {
    ($($load:ident $name:ident $(= $future:expr)?;)*) => {
        pub(crate) const TESTS: &[crate::harness::Test] = &[$(crate::harness::Test {
            path: concat!(module_path!(), "::", stringify!($name)),
            load: crate::harness::Load::$load,
            body: || Box::pin(tests!(@future $name $($future)?)),
        }),*];
    };
    (@future $name:ident) => { $name() };
    (@future $name:ident $future:expr) => { $future };
}
pub(crate) use tests;

/// Runs the tests that the command line selects.
pub(crate) fn run(modules: &[&'static [Test]]) -> ExitCode {
    static SLOTS: LazyLock<Slots> = LazyLock::new(Slots::for_this_machine);
    let mut tests: Vec<&Test> = modules.iter().copied().flatten().collect();
    tests.sort_by_key(|test| test.load);
    let trial = |test: &'static Test| Trial::ignorable_test(test.name(), || completion(test.name(), SLOTS.run(test)));
    let trials: Vec<Trial> = tests.into_iter().map(trial).collect();
    let mut arguments = Arguments::from_args();
    // Each test waits for its slots on its own thread.
    arguments.test_threads.get_or_insert(trials.len());
    libtest_mimic::run(&arguments, trials).exit_code()
}

/// A test that lacks a program is ignored. With `CONFORMANCE_REQUIRE=1` it fails, unless the program is optional.
fn completion(name: &str, result: anyhow::Result<()>) -> Result<Completion, Failed> {
    let Err(error) = result else { return Ok(Completion::Completed) };
    let is_required = env::var_os("CONFORMANCE_REQUIRE").is_some_and(|value| value == "1");
    match error.downcast_ref::<Missing>() {
        Some(missing) if missing.is_optional || !is_required => Ok(Completion::ignored_with(missing)),
        _ => Err(format!("{error:#}\nto repeat: cargo test -p forebay-conformance --test it {name}").into()),
    }
}
