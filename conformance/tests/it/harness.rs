//! Runs the tests of this program, as many at a time as the machine can take.
//!
//! Rust's own harness runs one test for each core. Most tests here wait for elections and timeouts, so that would leave
//! the machine idle. Instead, each test states its [`Load`]. The command line is that of Rust's harness.

use std::{env, process::ExitCode, sync::Arc, thread};

use forebay_conformance::peers::Missing;
use futures::future::LocalBoxFuture;
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use tokio::sync::Semaphore;

/// How much of the machine a test takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Load {
    /// The test mostly waits.
    Light,
    /// The test keeps about one core busy.
    #[expect(dead_code, reason = "no test has this load yet")]
    Heavy,
}

/// One test. [`tests!`] creates them.
pub(crate) struct Test {
    /// The path of the test, beginning with the name of the crate.
    pub(crate) path: &'static str,
    pub(crate) load: Load,
    pub(crate) body: fn() -> LocalBoxFuture<'static, anyhow::Result<()>>,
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
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let (light, heavy) = (Arc::new(Semaphore::new(3 * cores)), Arc::new(Semaphore::new(cores)));
    let trial = |test: &'static Test| {
        let slots = Arc::clone(if test.load == Load::Light { &light } else { &heavy });
        let name = test.path.trim_start_matches("it::");
        Trial::ignorable_test(name, move || {
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
            let _slot = runtime.block_on(slots.acquire())?;
            completion(name, runtime.block_on((test.body)()))
        })
    };
    let trials: Vec<Trial> = modules.iter().copied().flatten().map(trial).collect();
    let mut arguments = Arguments::from_args();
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
