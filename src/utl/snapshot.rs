//! `utl snapshot`: save, status, restore, verify.

use std::{collections::BTreeSet, io, path::PathBuf, thread};

use forebay_proto::etcdserverpb::AlarmType;
use forebay_server::membership::peer_urls;
use forebay_utl::{gotext, hashkv, restore::Restore, status, table::OutputFormat, verify};

use super::{
    arguments::{read, single_path, take_command},
    live,
    outcome::{CommandResult, Failure, Out, unknown},
};
use crate::flags::{
    Problem,
    table::{Flag, Slot, ValueSyntax},
    url::Url,
};

const VERBS: [&str; 4] = ["save", "status", "restore", "verify"];

pub(super) fn run(args: &[String], shape: OutputFormat, out: Out<'_>) -> CommandResult {
    let Some((verb, rest)) = take_command(args) else {
        return Err(Failure::usage(format!("snapshot needs a subcommand: {}", VERBS.join(", "))));
    };
    let rest = &rest;
    match verb {
        "status" => {
            let path = single_path("snapshot status", read(&[unused_timeout()], &mut (), rest)?)?;
            Ok(out.write_all(status::facts(&status::status(&path)?).print(shape).as_bytes())?)
        }
        "save" => save(rest, out),
        "restore" => restore(rest, out),
        "verify" => verify(rest, shape, out),
        other => Err(unknown("verb", other, &VERBS)),
    }
}

/// etcdutl takes `--timeout` for all commands.
fn unused_timeout<S>() -> Flag<S> {
    Flag::new("", "timeout", Slot::Unused(ValueSyntax::Duration, "the command waits for no lock"), "Accepted.")
}

/// The flags of `restore`.
#[derive(Clone, Debug)]
pub struct RestoreSettings {
    data_dir: String,
    wal_dir: String,
    name: String,
    initial_cluster: String,
    token: String,
    peer_urls: Vec<Url>,
    skip_hash_check: bool,
    bump_revision: u64,
    mark_compacted: bool,
}

impl Default for RestoreSettings {
    fn default() -> RestoreSettings {
        RestoreSettings {
            data_dir: String::new(),
            wal_dir: String::new(),
            name: "default".to_owned(),
            initial_cluster: "default=http://localhost:2380".to_owned(),
            token: "etcd-cluster".to_owned(),
            peer_urls: Url::parse_list("http://localhost:2380").expect("a URL is one"),
            skip_hash_check: false,
            bump_revision: 0,
            mark_compacted: false,
        }
    }
}

const RESTORE: &str = "utl snapshot restore FILE";

/// The flags of etcdutl.
#[rustfmt::skip]
pub fn flags() -> Vec<Flag<RestoreSettings>> {
    use Slot::{Bool, Text, Uint, Unused, Urls};
    let flag = Flag::new;
    vec![
        flag(RESTORE, "data-dir", Text(|s| &mut s.data_dir), "The new data directory; NAME.etcd if none is given."),
        flag(RESTORE, "wal-dir", Text(|s| &mut s.wal_dir), "Directory of the log, if it is not in the data directory."),
        flag(RESTORE, "name", Text(|s| &mut s.name), "The name of this member."),
        flag(RESTORE, "initial-cluster", Text(|s| &mut s.initial_cluster), "All members of the new cluster, as name=url,name=url."),
        flag(RESTORE, "initial-cluster-token", Text(|s| &mut s.token), "Distinguishes clusters that have the same URLs."),
        flag(RESTORE, "initial-advertise-peer-urls", Urls(|s| &mut s.peer_urls), "This member's URLs in the new cluster."),
        flag(RESTORE, "skip-hash-check", Bool(|s| &mut s.skip_hash_check), "Accept a file whose hash is wrong or missing, such as one copied from a data directory."),
        flag(RESTORE, "bump-revision", Uint(|s| &mut s.bump_revision), "Amount to add to the snapshot's revision."),
        flag(RESTORE, "mark-compacted", Bool(|s| &mut s.mark_compacted), "Mark all revisions before the bump as compacted, which ends old watches; use with --bump-revision."),
        flag(RESTORE, "initial-memory-map-size", Unused(ValueSyntax::Uint, "files are not mapped into memory"), "Accepted."),
    ]
}

/// Compares peer URLs. It uses a thread of its own, because `etcdctl snapshot restore` calls it from a runtime.
fn are_same(advertised: &[String], listed: &[String]) -> io::Result<bool> {
    let compare = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(peer_urls::are_same(advertised, listed)))
    };
    thread::scope(|scope| scope.spawn(compare).join().expect("comparing URLs does not panic"))
}

fn restore(args: &[String], out: Out<'_>) -> CommandResult {
    let mut settings = RestoreSettings::default();
    let mut flags = flags();
    flags.push(unused_timeout());
    let snapshot = single_path("snapshot restore", read(&flags, &mut settings, args)?)?;
    let RestoreSettings { data_dir, wal_dir, name, token, skip_hash_check, bump_revision, mark_compacted, .. } =
        settings;
    if mark_compacted != (bump_revision > 0) {
        let problem = Problem::new("--mark-compacted required if --bump-revision > 0");
        return Err(Failure::Usage(vec![problem.hint("give both, or neither")]));
    }
    let mut peer_urls: Vec<String> = settings.peer_urls.iter().map(Url::to_string).collect();
    peer_urls.sort_unstable();
    let initial_cluster = initial_cluster(&settings.initial_cluster)?;
    // As in etcd, a host name may stand for its address.
    if let Some((_, listed)) = initial_cluster.iter().find(|(member, _)| *member == name)
        && are_same(&peer_urls, listed)?
    {
        peer_urls.clone_from(listed);
    }
    let restore = Restore {
        snapshot,
        data_dir: PathBuf::from(if data_dir.is_empty() { format!("{name}.etcd") } else { data_dir }),
        wal_dir: (!wal_dir.is_empty()).then(|| PathBuf::from(wal_dir)),
        initial_cluster,
        name,
        peer_urls,
        token,
        skip_hash_check,
        bump_revision,
    };
    let restored = restore.run()?;
    writeln!(
        out,
        "restored {} to {}: member {:x} of cluster {:x}, revision {}",
        restore.snapshot.display(),
        restore.data_dir.display(),
        restored.member_id,
        restored.cluster_id,
        restored.revision
    )?;
    if restored.belongs_to_root {
        writeln!(
            out,
            "the files belong to root, who may not change owners here; a member of another user needs chown -R"
        )?;
    }
    if settings.initial_cluster == RestoreSettings::default().initial_cluster {
        let only = settings.initial_cluster;
        writeln!(
            out,
            "its only member is {only}; for several members, restore again with --name and --initial-cluster"
        )?;
    }
    Ok(write_alarms(&restored.alarms, out)?)
}

/// Names the alarms of a snapshot, because a cluster that is restored from it refuses requests.
fn write_alarms(alarms: &BTreeSet<AlarmType>, out: Out<'_>) -> io::Result<()> {
    alarms.iter().map(AlarmType::as_str_name).try_for_each(|alarm| {
        writeln!(
            out,
            "the snapshot has the alarm {alarm}; when the restored cluster runs, use: forebay ctl alarm disarm"
        )
    })
}

fn save(args: &[String], out: Out<'_>) -> CommandResult {
    let mut settings = live::ConnectionSettings::default();
    let path = single_path("snapshot save", read(&live::flags(), &mut settings, args)?)?;
    if settings.endpoints.is_empty() {
        settings.endpoints.push("127.0.0.1:2379".to_owned());
    }
    let saved = settings.save(&path)?;
    writeln!(out, "Snapshot saved at {} ({})", path.display(), gotext::humane_bytes(saved.size))?;
    if !saved.version.is_empty() {
        writeln!(out, "Server version {}", saved.version)?;
    }
    Ok(())
}

/// The flags of `verify`.
#[derive(Clone, Debug, Default)]
pub struct VerifySettings {
    tmp_dir: String,
    skip_hash_check: bool,
}

#[rustfmt::skip]
pub fn verify_flags() -> Vec<Flag<VerifySettings>> {
    const GROUP: &str = "utl snapshot verify FILE";
    vec![
        Flag::new(GROUP, "tmp-dir", Slot::Text(|s| &mut s.tmp_dir), "Directory for the temporary restore. Default: the system's."),
        Flag::new(GROUP, "skip-hash-check", Slot::Bool(|s| &mut s.skip_hash_check), "Accept a file whose hash is missing or wrong."),
    ]
}

fn verify(args: &[String], shape: OutputFormat, out: Out<'_>) -> CommandResult {
    let mut settings = VerifySettings::default();
    let path = single_path("snapshot verify", read(&verify_flags(), &mut settings, args)?)?;
    let scratch = super::scratch::directory(&settings.tmp_dir)?;
    let verified = verify::verify(&path, scratch.path(), settings.skip_hash_check)?;
    out.write_all(status::facts(&verified.status).print(shape).as_bytes())?;
    out.write_all(hashkv::facts(&verified.hash).print(shape).as_bytes())?;
    if shape == OutputFormat::Simple {
        writeln!(out, "{} can be restored, and the restored data matches the snapshot", path.display())?;
        write_alarms(&verified.alarms, out)?;
    }
    Ok(())
}

/// Parses `name=url,name=url`. A name may appear several times, each time with another URL.
fn initial_cluster(text: &str) -> Result<Vec<(String, Vec<String>)>, Failure> {
    let wrong = |part: &str, why: &str| {
        let problem = Problem::new(format!("--initial-cluster: {part:?} {why}"));
        Failure::Flags(vec![problem.hint("write name=http://host:2380 for each member, with commas")])
    };
    let mut members: Vec<(String, Vec<String>)> = Vec::new();
    for part in text.split(',').filter(|part| !part.is_empty()) {
        let (name, url) = part.trim().split_once('=').ok_or_else(|| wrong(part, "has no ="))?;
        let url = Url::parse(url).map_err(|why| wrong(part, &why))?.to_string();
        match members.iter_mut().find(|(known, _)| known == name) {
            Some((_, urls)) => urls.push(url),
            None => members.push((name.to_owned(), vec![url])),
        }
    }
    Ok(members)
}
