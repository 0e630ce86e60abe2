//! Simulates a disk that loses power: ext4 on a loop device, which then loses all data that was not synced.
//!
//! The test tells the file system to stop at once, without writing its journal (`EXT4_IOC_SHUTDOWN`), like `godown` of
//! xfstests. When it is mounted again, it recovers from the data on the device. The device keeps all data that it
//! received. Disks that lose received data are simulated in `storage` and `server`.
//!
//! Each mount is in the mount namespace of the one process that uses it. So mount and loop device disappear with the
//! process, even if the test fails.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use tempfile::TempDir;

use crate::process::START_LIMIT;

/// The size of the image. The file is sparse, so it uses space only for written data.
const BYTES: u64 = 1 << 30;

/// A Python script that sends `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH` when it reads a line. It first
/// checks that the folder is on the loop device of the named file, because on any other disk this would stop the
/// machine.
const SHUT_DOWN: &str = "import fcntl, os, struct, sys\n\
    folder = os.open(sys.argv[1], os.O_RDONLY)\n\
    device = os.fstat(folder).st_dev\n\
    with open(f'/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file') as file:\n\
    \x20 if file.read().strip() != sys.argv[2]: sys.exit('another disk is mounted there')\n\
    print('ready', flush=True)\n\
    sys.stdin.readline()\n\
    fcntl.ioctl(folder, 0x8004587D, struct.pack('I', 2))";

/// The name of a file that is written right before each cut, and not synced.
const UNSYNCED: &str = "unsynced";

/// A disk, and the folder where processes that use it see it.
#[derive(Debug)]
pub(crate) struct Disk {
    image: PathBuf,
    folder: PathBuf,
}

/// Returns the reason if this machine cannot simulate power cuts.
pub fn check_available() -> Result<(), String> {
    let probe = || -> anyhow::Result<()> {
        let dir = TempDir::with_prefix("conformance-")?;
        let disk = Disk::make(dir.path())?;
        PowerSwitch::start(disk.mounted(&disk.switch(&disk.folder)))?.off()
    };
    let needed = "root, loop devices, and `apt-get install e2fsprogs mount python3`";
    probe().map_err(|error| format!("no power can be cut here ({needed}): {error:#}"))
}

impl Disk {
    /// Creates an empty disk. All its files are in `dir`.
    pub(crate) fn make(dir: &Path) -> anyhow::Result<Disk> {
        // The path must not contain links, because they would be followed outside of the mount namespace.
        let dir = dir.canonicalize()?;
        let disk = Disk { image: dir.join("disk.image"), folder: dir.join("disk") };
        fs::create_dir(&disk.folder)?;
        fs::File::create(&disk.image)?.set_len(BYTES)?;
        run(Command::new("mkfs.ext4").args(["-q", "-F", "-E", "nodiscard"]).arg(&disk.image))?;
        Ok(disk)
    }

    /// The folder where the disk is mounted, for processes in its mount namespace.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the command, changed to run with the disk mounted.
    pub(crate) fn mounted(&self, command: &Command) -> Command {
        let script = "mount -t ext4 -o loop,noinit_itable \"$0\" \"$1\" && shift && exec \"$@\"";
        let mut mounted = Command::new("unshare");
        mounted.args(["--mount", "sh", "-c", script]).arg(&self.image).arg(&self.folder);
        mounted.arg(command.get_program()).args(command.get_args());
        mounted
    }

    /// Cuts the power of the disk that `process` uses. The process should end then. `now` is called right before the
    /// cut.
    pub(crate) fn cut(&self, process: u32, now: impl FnOnce()) -> anyhow::Result<()> {
        let seen = self.folder_in_namespace(process)?;
        let switch = PowerSwitch::start(self.switch(&seen))?;
        fs::write(seen.join(UNSYNCED), [b'u'; 1 << 13])?;
        now();
        switch.off()
    }

    /// Returns the command that cuts the power of the disk in this folder.
    fn switch(&self, folder: &Path) -> Command {
        let mut command = Command::new("python3");
        command.args(["-c", SHUT_DOWN]).arg(folder).arg(&self.image);
        command
    }

    /// Checks that the power cut worked: the data that was not synced must be gone.
    pub(crate) fn check_was_cut(&self, process: u32) -> anyhow::Result<()> {
        let unsynced = self.folder_in_namespace(process)?.join(UNSYNCED);
        // The file name may exist, because the sync of another file may have written the journal.
        let Ok(left) = fs::read(&unsynced) else { return Ok(()) };
        ensure!(left.iter().all(|byte| *byte == 0), "{} bytes outlived the cut that nobody synced", left.len());
        Ok(fs::remove_file(unsynced)?)
    }

    fn folder_in_namespace(&self, process: u32) -> anyhow::Result<PathBuf> {
        let root = PathBuf::from(format!("/proc/{process}/root"));
        Ok(root.join(self.folder.strip_prefix("/").context("temporary files have an absolute path")?))
    }

    /// Waits until the disk is unmounted after its process ended. The kernel needs a moment for that. A new mount
    /// before that would get the file system that was shut down.
    pub(crate) async fn wait_until_unmounted(&self) -> anyhow::Result<()> {
        let started = Instant::now();
        while self.is_attached()? {
            ensure!(started.elapsed() < START_LIMIT, "{} is still mounted", self.image.display());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    fn is_attached(&self) -> anyhow::Result<bool> {
        for device in fs::read_dir("/sys/block")? {
            // This file exists only for loop devices that are in use.
            let Ok(file) = fs::read_to_string(device?.path().join("loop/backing_file")) else { continue };
            if Path::new(file.trim_end()) == self.image {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// A process that is ready to cut the power. It is started early, so that the cut itself is fast.
struct PowerSwitch(Child);

impl PowerSwitch {
    fn start(mut command: Command) -> anyhow::Result<PowerSwitch> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut switch = PowerSwitch(command.spawn().with_context(|| format!("cannot run {command:?}"))?);
        let mut line = String::new();
        BufReader::new(switch.0.stdout.take().context("its output is a pipe")?).read_line(&mut line)?;
        if !line.is_empty() {
            return Ok(switch);
        }
        switch.off()?;
        bail!("{command:?} ended without a word")
    }

    /// Cuts the power. Closing the pipe has the same effect as a line.
    fn off(self) -> anyhow::Result<()> {
        let done = self.0.wait_with_output()?;
        ensure!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr).trim());
        Ok(())
    }
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let done = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(done.status.success(), "{command:?}: {}", String::from_utf8_lossy(&done.stderr).trim());
    Ok(())
}
