//! `utl space`: shows what fills a database.

use std::path::PathBuf;

use forebay_utl::{
    files,
    space::{GroupBy, Space},
    table::OutputFormat,
};

use super::{
    arguments::read,
    live,
    outcome::{CommandResult, Failure, Out},
};
use crate::flags::{
    go,
    table::{Flag, Slot},
};

/// The values of the flags.
#[derive(Clone, Debug)]
pub struct SpaceSettings {
    prefix: String,
    depth: u64,
    by: String,
    auger: bool,
    tmp_dir: String,
    timeout: go::Duration,
    live: live::ConnectionSettings,
}

impl Default for SpaceSettings {
    fn default() -> SpaceSettings {
        SpaceSettings {
            prefix: String::new(),
            depth: 2,
            by: "prefix".to_owned(),
            auger: false,
            tmp_dir: String::new(),
            timeout: go::Duration::from_secs(10),
            live: live::ConnectionSettings::default(),
        }
    }
}

impl live::HasConnection for SpaceSettings {
    fn live(&mut self) -> &mut live::ConnectionSettings {
        &mut self.live
    }
}

#[rustfmt::skip]
pub fn flags() -> Vec<Flag<SpaceSettings>> {
    use Slot::{Bool, Choice, Duration, Text, Uint};
    const GROUP: &str = "utl space [PATH]";
    let flag = Flag::<SpaceSettings>::new;
    let mut flags: Vec<Flag<SpaceSettings>> = vec![
        flag(GROUP, "prefix", Text(|s| &mut s.prefix), "Only keys with this prefix."),
        flag(GROUP, "depth", Uint(|s| &mut s.depth), "Number of segments of a key that form a prefix."),
        flag(GROUP, "by", Choice(|s| &mut s.by, &["prefix", "kind", "namespace"]), "How keys are grouped; kinds and namespaces are those of Kubernetes."),
        flag(GROUP, "auger", Bool(|s| &mut s.auger), "Print a line for each key: the size of all its values, its number of versions, and the key; like auger's all-versions-value-size,version-count,key."),
        flag(GROUP, "tmp-dir", Text(|s| &mut s.tmp_dir), "Directory for the temporary snapshot of a running member."),
        flag(GROUP, "timeout", Duration(|s| &mut s.timeout), "How long to wait for a file lock; 0 for no limit."),
    ];
    flags.extend(live::flags());
    flags
}

pub(super) fn run(args: &[String], shape: OutputFormat, out: Out<'_>) -> CommandResult {
    let mut settings = SpaceSettings::default();
    let words = read(&flags(), &mut settings, args)?;
    let by = match &settings.by[..] {
        "kind" => GroupBy::Kind,
        "namespace" => GroupBy::Namespace,
        _ => GroupBy::Prefix { depth: usize::try_from(settings.depth).unwrap_or(usize::MAX) },
    };
    // This directory lives until the output is written, and is then removed with its file.
    let scratch;
    let path = match (&words[..], settings.live.endpoints.is_empty()) {
        ([path], true) => files::db_path(&PathBuf::from(path)),
        ([], false) => {
            scratch = super::scratch::directory(&settings.tmp_dir)?;
            let path = scratch.path().join("snapshot.db");
            settings.live.save(&path)?;
            path
        }
        _ => return Err(Failure::usage("space takes a data directory or a file, or --endpoints of a running member")),
    };
    let db = files::open_read_only(&path, settings.timeout.to_std())?;
    let space = Space::read(&db, &path, settings.prefix.as_bytes())?;
    let text = match (settings.auger, shape) {
        (true, _) => space.auger(),
        (false, OutputFormat::Json) => space.json(by),
        (false, _) => space.table(by),
    };
    Ok(out.write_all(text.as_bytes())?)
}
