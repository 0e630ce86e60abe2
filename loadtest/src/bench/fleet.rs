//! Runs a load with several processes, because one process may be too slow or have too few ports.
//!
//! Each process is this program with the same arguments and a share of the work. It writes its measurements to stdout:
//! one line of JSON with an [`Interval`] for each second, and at the end the duration of its run.

use std::{
    io::{BufRead as _, BufReader},
    path::PathBuf,
    process::{Command, Stdio},
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, ensure};
use forebay_etcd_binaries::KillOnDrop;
use futures::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::{meter::Interval, run::Plan};

/// The time for all processes to start and connect, before they begin together.
const MUSTER: Duration = Duration::from_millis(1500);

/// How to start the processes.
#[derive(Clone, Debug)]
pub struct Fleet {
    /// The path of this program.
    pub program: PathBuf,
    /// The arguments of this process.
    pub arguments: Vec<String>,
    /// The number of processes.
    pub processes: usize,
}

/// The flag that gives a process its [`Share`].
pub const SHARE: &str = "--share";

/// The share of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// The index of this process.
    pub index: usize,
    /// The number of processes.
    pub processes: usize,
    /// The index of the target.
    pub target: usize,
    /// The time at which all processes begin.
    pub begin: SystemTime,
}

impl std::fmt::Display for Share {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let begin = self.begin.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        write!(f, "{},{},{},{begin}", self.index, self.processes, self.target)
    }
}

impl std::str::FromStr for Share {
    type Err = String;

    fn from_str(text: &str) -> Result<Share, String> {
        let numbers: Vec<u64> = text.split(',').map_while(|number| number.parse().ok()).collect();
        let [index, processes, target, begin] = numbers[..] else { return Err(format!("{text} is no share")) };
        let begin = UNIX_EPOCH + Duration::from_millis(begin);
        Ok(Share { index: index as usize, processes: processes as usize, target: target as usize, begin })
    }
}

/// One line of a process's output.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Line {
    Measured(Interval),
    Ended { seconds: f64 },
}

impl Share {
    /// Runs this share of the plan, and writes the measurements to stdout.
    pub fn run<'a>(self, plan: &Plan, target: &'a crate::client::Target) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        let write = |line: &Line| println!("{}", serde_json::to_string(line).expect("a line can be written"));
        let plan = Plan { begin: Some(self.begin), ..plan.part(self.index, self.processes) };
        Box::pin(async move {
            let seconds = plan.run(target, |interval| write(&Line::Measured(interval.clone()))).await?;
            write(&Line::Ended { seconds });
            Ok(())
        })
    }
}

impl Fleet {
    /// Runs all processes to their end. Calls `tick` for each second, after every process has reported that second.
    pub async fn run(&self, plan: &Plan, target: usize, mut tick: impl FnMut(&Interval)) -> anyhow::Result<f64> {
        let begin = SystemTime::now() + MUSTER;
        let (sender, mut lines) = mpsc::unbounded_channel();
        let mut members = Vec::new();
        for index in 0..self.processes {
            let share = Share { index, processes: self.processes, target, begin };
            let mut child = Command::new(&self.program)
                .args(&self.arguments)
                .args([SHARE.to_owned(), share.to_string()])
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .spawn()
                .with_context(|| format!("cannot start {}", self.program.display()))?;
            let output = child.stdout.take().context("its output was asked for")?;
            members.push(KillOnDrop(child));
            let sender = sender.clone();
            thread::spawn(move || {
                for line in BufReader::new(output).lines().map_while(Result::ok) {
                    if sender.send((index, line)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let mut waiting: Vec<std::collections::VecDeque<Interval>> = vec![Default::default(); self.processes];
        let mut ended = vec![None; self.processes];
        while let Some((index, line)) = lines.recv().await {
            match serde_json::from_str(&line).with_context(|| format!("process {index} said {line}"))? {
                Line::Measured(interval) => waiting[index].push_back(interval),
                Line::Ended { seconds } => ended[index] = Some(seconds),
            }
            // A process that has ended reports no further seconds.
            while waiting.iter().zip(&ended).all(|(waiting, ended)| !waiting.is_empty() || ended.is_some())
                && waiting.iter().any(|waiting| !waiting.is_empty())
            {
                let mut sum = Interval::default();
                waiting.iter_mut().filter_map(|waiting| waiting.pop_front()).for_each(|interval| sum.add(&interval));
                tick(&sum);
            }
        }
        let missing = ended.iter().filter(|ended| ended.is_none()).count();
        ensure!(missing == 0, "{missing} of {} processes ended before their time: see above", self.processes);
        Ok(ended.into_iter().flatten().fold(plan.duration.as_secs_f64().min(0.001), f64::max))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_survives_the_command_line() {
        let begin = UNIX_EPOCH + Duration::from_millis(1_700_000_000_123);
        let share = Share { index: 1, processes: 4, target: 2, begin };
        assert_eq!(share.to_string().parse(), Ok(share));
        assert!("1,2".parse::<Share>().is_err());
    }
}
