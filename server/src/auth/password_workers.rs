//! Threads that hash passwords, which is slow on purpose.
//!
//! Each user has a queue, and the threads take one job from each queue in turn. So a user with many jobs does not delay
//! other users. If there are too many jobs in total, the longest queue drops its last job to make room for another
//! user's.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, OnceLock},
};

use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use crate::raft::QueueError;

/// The maximum number of waiting jobs. All clients log in at once after an outage, and a refused one may not try again.
pub(super) const WAITING_MAX: usize = 4096;

type Job = Box<dyn FnOnce() + Send>;

/// The threads and their queues. The threads start with the first job, and end when this value is dropped.
#[derive(Debug, Default)]
pub(super) struct PasswordWorkers(OnceLock<Arc<WorkerState>>);

#[derive(Default)]
struct WorkerState {
    waiting: Mutex<JobQueues>,
    /// Notified when a job was added, and when the threads must end.
    woken: Condvar,
}

/// The waiting jobs of each user.
///
/// Invariant: `round_robin` has exactly the users that have a queue. No queue is empty.
#[derive(Default)]
struct JobQueues {
    queues: HashMap<Arc<str>, VecDeque<Job>>,
    round_robin: VecDeque<Arc<str>>,
    count: usize,
    ended: bool,
}

impl std::fmt::Debug for WorkerState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WorkerState").field("waiting", &self.waiting.lock().count).finish_non_exhaustive()
    }
}

impl PasswordWorkers {
    /// Runs `work` on one of the threads, in the queue of `user`.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        user: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, QueueError> {
        let (reply, result) = oneshot::channel();
        let job: Job = Box::new(move || {
            // Skips the work if the caller no longer waits for the result.
            if !reply.is_closed() {
                let _ = reply.send(work());
            }
        });
        let shared = self.0.get_or_init(start_threads);
        if !shared.waiting.lock().push(user, job) {
            return Err(QueueError::TooManyRequests);
        }
        shared.woken.notify_one();
        // The reply channel is closed without a result if the job was dropped to make room.
        result.await.map_err(|_| QueueError::TooManyRequests)
    }
}

impl Drop for PasswordWorkers {
    fn drop(&mut self) {
        if let Some(shared) = self.0.get() {
            shared.waiting.lock().ended = true;
            shared.woken.notify_all();
        }
    }
}

impl JobQueues {
    /// Adds a job for this user. Returns false if there is no room.
    fn push(&mut self, user: &str, job: Job) -> bool {
        if self.count >= WAITING_MAX {
            let own = self.queues.get(user).map_or(0, VecDeque::len);
            let longest = self.queues.values_mut().max_by_key(|queue| queue.len());
            let Some(longest) = longest.filter(|longest| longest.len() > own + 1) else { return false };
            longest.pop_back();
            self.count -= 1;
        }
        self.count += 1;
        if let Some(queue) = self.queues.get_mut(user) {
            queue.push_back(job);
        } else {
            let user: Arc<str> = user.into();
            self.round_robin.push_back(Arc::clone(&user));
            self.queues.insert(user, VecDeque::from([job]));
        }
        true
    }

    fn pop(&mut self) -> Option<Job> {
        let user = self.round_robin.pop_front()?;
        let queue = self.queues.get_mut(&user).expect("invariant: who has a turn has a queue");
        let job = queue.pop_front().expect("invariant: no queue is empty");
        if queue.is_empty() {
            self.queues.remove(&user);
        } else {
            self.round_robin.push_back(user);
        }
        self.count -= 1;
        Some(job)
    }
}

/// Starts half as many threads as there are cores.
fn start_threads() -> Arc<WorkerState> {
    let shared = Arc::new(WorkerState::default());
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    for _ in 0..cores.div_ceil(2) {
        let shared = Arc::clone(&shared);
        let run = move || work_off(&shared);
        std::thread::Builder::new().name("passwords".into()).spawn(run).expect("a thread can be started");
    }
    shared
}

fn work_off(shared: &WorkerState) {
    loop {
        let mut waiting = shared.waiting.lock();
        let job = loop {
            match waiting.pop() {
                _ if waiting.ended => return,
                Some(job) => break job,
                None => shared.woken.wait(&mut waiting),
            }
        };
        drop(waiting);
        job();
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, poll};

    use super::*;

    #[tokio::test]
    async fn a_heavy_client_is_queued_and_light_clients_are_not() {
        let workers = PasswordWorkers::default();
        let (hold, held) = std::sync::mpsc::channel::<()>();
        let held = Arc::new(Mutex::new(held));
        let done = Arc::new(Mutex::new(Vec::new()));
        let ask = |user: &'static str| {
            let (held, done) = (Arc::clone(&held), Arc::clone(&done));
            let work = move || {
                let _ = held.lock().recv();
                done.lock().push(user);
            };
            workers.run(user, work).boxed_local()
        };
        // First a job for each thread, then as many as fit into the queue.
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let mut greedy = Vec::new();
        let refused = loop {
            let mut asked = ask("greedy");
            match poll!(&mut asked) {
                std::task::Poll::Ready(answer) => break answer,
                std::task::Poll::Pending => greedy.push(asked),
            }
            // Wait until each thread has taken its first job, so that it does not count as waiting.
            while greedy.len() <= threads.div_ceil(2) && workers.0.get().unwrap().waiting.lock().count > 0 {
                std::thread::yield_now();
            }
        };
        assert_eq!(refused, Err(QueueError::TooManyRequests));
        assert!(greedy.len() >= WAITING_MAX);
        let mut modest = ask("modest");
        assert!(poll!(&mut modest).is_pending(), "there is room for somebody else");
        drop(hold);
        assert_eq!(modest.await, Ok(()));
        let answers = futures::future::join_all(greedy).await;
        let task_failed = answers.iter().filter(|answer| answer.is_err()).count();
        assert_eq!(task_failed, 1, "one made room");
        let at = done.lock().iter().position(|user| *user == "modest").unwrap();
        assert!(at <= threads + 2, "the modest one was the {at}th");
        assert_eq!(workers.run("greedy", || 7).await, Ok(7));
    }
}
