//! Starts, stops and restores the processes of a cluster's members.

use std::{path::Path, process::ExitStatus};

use anyhow::{Context as _, ensure};
use rustix::process::Signal;

use super::Cluster;
use crate::{
    process::Process,
    target::{TargetKind, named_command},
    tools::Tool,
};

impl Cluster {
    /// Starts a member on its current data directory, and does not wait.
    pub fn spawn(&mut self, member: usize) -> anyhow::Result<()> {
        self.spawn_with(member, &[])
    }

    /// Like [`Cluster::spawn`], with additional environment variables.
    pub fn spawn_with(&mut self, member: usize, variables: &[(&str, &str)]) -> anyhow::Result<()> {
        let node = &mut self.members[member];
        let dir = self.dir.path().join(&node.name);
        std::fs::create_dir_all(&dir)?;
        let mut command = named_command(node.kind, &node.name, &dir, node.client, node.peer)?;
        // This overrides the earlier value of the flag.
        command.args(["--initial-advertise-peer-urls", &format!("http://{}", node.advertised_peer())]);
        command.args(["--initial-cluster", &node.initial_cluster]);
        command.args(["--initial-cluster-state", if node.is_joining { "existing" } else { "new" }]);
        command.args(&self.args);
        if node.kind == TargetKind::Server {
            command.args(&self.server_args);
        }
        if let Some(network) = &self.network {
            command = network.inside(member, &command);
        }
        command.envs(variables.iter().copied());
        node.process = Some(Process::spawn(command, node.client, dir.join("log"))?);
        Ok(())
    }

    /// Waits until all running members serve clients.
    pub async fn wait_until_serving(&mut self) -> anyhow::Result<()> {
        for node in &mut self.members {
            if let Some(process) = &mut node.process {
                process.wait_until_serving().await?;
            }
        }
        Ok(())
    }

    /// Ends a member with SIGKILL.
    pub fn kill(&mut self, member: usize) {
        if let Some(mut process) = self.members[member].process.take() {
            process.kill();
        }
    }

    /// Sends a signal to a member.
    pub fn signal(&self, member: usize, signal: Signal) -> anyhow::Result<()> {
        self.members[member].process.as_ref().context("it runs")?.signal(signal)
    }

    /// Returns a member's exit status, if it has exited.
    pub fn exit(&mut self, member: usize) -> anyhow::Result<Option<ExitStatus>> {
        let node = &mut self.members[member];
        let status = node.process.as_mut().context("it runs")?.exit()?;
        if status.is_some() {
            node.process = None;
        }
        Ok(status)
    }

    /// Sends SIGTERM to a member, and waits until it has exited.
    pub async fn stop(&mut self, member: usize) -> anyhow::Result<()> {
        let mut process = self.members[member].process.take().context("it runs")?;
        process.terminate().await
    }

    /// Waits until a member exits by itself. Returns true if its exit status is 0.
    pub async fn wait_for_exit(&mut self, member: usize) -> anyhow::Result<bool> {
        let mut process = self.members[member].process.take().context("it runs")?;
        Ok(process.wait_for_exit().await?.success())
    }

    /// Waits until a member has refused to start, and returns the end of its log.
    pub async fn wait_for_refusal(&mut self, member: usize) -> anyhow::Result<String> {
        let mut process = self.members[member].process.take().context("it runs")?;
        ensure!(!process.wait_for_exit().await?.success(), "the member ended and called it a success");
        Ok(process.log())
    }

    /// Restarts a stopped member as this kind, and waits until it serves.
    pub async fn restart_as(&mut self, member: usize, kind: TargetKind) -> anyhow::Result<()> {
        self.members[member].kind = kind;
        self.spawn(member)?;
        self.wait_until_serving().await
    }

    /// Kills all members, restarts those that were not removed as this kind, and waits until they serve.
    pub async fn start_all_as(&mut self, kind: TargetKind) -> anyhow::Result<()> {
        for member in 0..self.members.len() {
            self.kill(member);
            if !self.members[member].is_removed {
                self.members[member].kind = kind;
                self.spawn(member)?;
            }
        }
        self.wait_until_serving().await
    }

    /// Kills all members, and restores their data directories from a snapshot. They then form a new cluster.
    pub fn restore(&mut self, snapshot: &Path, tool: &Tool) -> anyhow::Result<()> {
        let initial = self.initial_cluster();
        for member in 0..self.members.len() {
            self.kill(member);
            if self.members[member].is_removed {
                continue;
            }
            let data = self.data_dir(member);
            if data.exists() {
                std::fs::remove_dir_all(&data)?;
            }
            let node = &mut self.members[member];
            (node.initial_cluster, node.is_joining) = (initial.clone(), false);
            let url = format!("http://{}", node.advertised_peer());
            let [snapshot, data] = [snapshot, &data].map(|path| path.to_str().expect("the path is text"));
            tool.run(&[
                "snapshot",
                "restore",
                snapshot,
                "--data-dir",
                data,
                "--name",
                &node.name,
                "--initial-cluster",
                &initial,
                "--initial-advertise-peer-urls",
                &url,
            ])?;
        }
        Ok(())
    }
}
