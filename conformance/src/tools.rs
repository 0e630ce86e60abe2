//! Runs programs on a member's files, both etcd's and ours.

use std::{ffi::OsStr, path::PathBuf, process::Command};

use anyhow::{Context as _, ensure};

use crate::peers::{self, Missing};

/// A program and its first arguments.
#[derive(Clone, Debug)]
pub struct Tool {
    program: PathBuf,
    args: Vec<&'static str>,
}

impl Tool {
    /// Returns a tool of etcd by folder and name, such as `3.7/etcdutl`, if it is installed.
    pub fn etcd(name: &str) -> Result<Tool, Missing> {
        Ok(Tool { program: peers::require_tool(name)?, args: Vec::new() })
    }

    /// Returns our tool for the same purpose, if it is built.
    pub fn ours(args: &[&'static str]) -> Result<Tool, Missing> {
        Ok(Tool { program: peers::forebay()?, args: [&["utl"], args].concat() })
    }

    /// Returns `forebay ctl`, if it is built.
    pub fn ctl() -> Result<Tool, Missing> {
        Ok(Tool { program: peers::forebay()?, args: vec!["ctl"] })
    }

    /// Runs the program, and returns its standard output. It must exit with status 0.
    pub fn run<W: AsRef<OsStr>>(&self, args: &[W]) -> anyhow::Result<String> {
        let mut command = Command::new(&self.program);
        command.args(&self.args).args(args);
        let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        ensure!(output.status.success(), "{command:?}: {}\n{}", output.status, text(&output.stderr));
        Ok(text(&output.stdout))
    }
}
