//! Separates servers and clients as if they had their own machines.
//!
//! When everything runs on one machine, the clients take CPU time from the servers and from other clients. On separate
//! machines they would not.

use std::{io, sync::OnceLock};

use anyhow::ensure;
use rustix::{
    process::setpriority_process,
    thread::{CpuSet, sched_getaffinity, sched_setaffinity},
};
use tokio::runtime::{Builder, Handle, Runtime};

/// The processors of the servers, if [`divide`] has reserved some.
static SERVERS: OnceLock<CpuSet> = OnceLock::new();
/// The lowest priority, as a `nice` value.
const LEAST: i32 = 19;

/// Reserves half of the processors for servers. This thread, and all threads that it starts, use the other half.
pub fn divide() -> anyhow::Result<()> {
    let all = sched_getaffinity(None)?;
    let usable: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|cpu| all.is_set(*cpu)).collect();
    ensure!(usable.len() > 1, "servers and clients need a processor each");
    let (servers, clients) = usable.split_at(usable.len() / 2);
    let set = |cpus: &[usize]| {
        let mut set = CpuSet::new();
        cpus.iter().for_each(|cpu| set.set(*cpu));
        set
    };
    SERVERS.get_or_init(|| set(servers));
    Ok(sched_setaffinity(None, &set(clients))?)
}

/// Runs a function on the servers' processors, for example to start a server.
pub(crate) fn as_server<T>(work: impl FnOnce() -> T) -> io::Result<T> {
    let Some(servers) = SERVERS.get() else { return Ok(work()) };
    let own = sched_getaffinity(None)?;
    sched_setaffinity(None, servers)?;
    let done = work();
    sched_setaffinity(None, &own)?;
    Ok(done)
}

/// A runtime for clients that create load beside the measured ones. Its threads run only when no other thread needs the
/// processor. Dropping it ends its tasks.
#[derive(Debug)]
pub struct SeparateRuntime(Option<Runtime>);

impl SeparateRuntime {
    /// Creates the runtime with two threads.
    pub fn new() -> io::Result<SeparateRuntime> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("elsewhere")
            .on_thread_start(|| {
                // On Linux, this changes only the calling thread. If it is not permitted, the thread keeps its normal
                // priority.
                let _ = setpriority_process(None, LEAST);
            })
            .enable_all()
            .build()?;
        Ok(SeparateRuntime(Some(runtime)))
    }

    /// Returns the handle to spawn tasks on.
    pub fn handle(&self) -> &Handle {
        self.0.as_ref().expect("invariant: it is there until the drop").handle()
    }
}

impl Drop for SeparateRuntime {
    fn drop(&mut self) {
        // A task may drop the runtime, and a task must not block.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
