//! A batch job inside a VM: `qsub -l image=NAME`.
//!
//! QEMU is a process of the job, and the clone of the image has no name. So whatever ends the job leaves neither.
//!
//! | the guest's disk | content |
//! |---|---|
//! | `root` | the clone |
//! | `job` | a tar archive with the script and standard input, and with the attributes of the input's directories |
//! | `input`, `output` | tar archives of the job's directory, before and after |

mod outside;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};

use files::disk::{self, Disk, UNFINISHED};
use files::layout::Layout;
use files::shell::quote;
use files::{At, Error, Result, refuse};
use ha::hook;
use ha::stream::Frame;
use queue::grant::JobVm;

use crate::access;
use crate::archive::{self, Listing, Omissions, Packer};
use crate::guest::Guest;
use crate::image::{DISK, Firmware, Format, INITRD, Image, KERNEL, UEFI_CODE, UEFI_VARS};
use crate::paths::VmPaths;
use crate::qemu::{self, Qemu, ROOT_DISK};
use crate::seed::{self, Seed};

/// Where the job's files lie in the guest.
const HOME: &str = "/var/tmp/job";
/// The script's path in the guest.
pub const SCRIPT: &str = "/var/tmp/job/script";
const BOOT_WITHIN: Duration = Duration::from_secs(600);
/// The size of the sparse disk for the output.
const OUTPUT_MAX: u64 = 1 << 40;
/// The space that is kept free in a job's standard error.
const MESSAGE_BYTES: u64 = 4096;
/// These variables describe the host, so the guest keeps its own.
const OF_THE_HOST: [&str; 6] = ["PATH", "HOME", "SHELL", "PWD", "TMPDIR", "TMP"];

/// A batch job that runs in a VM of its own.
#[derive(Debug)]
pub struct Job<'a> {
    /// The control directory.
    pub root: &'a Path,
    /// The VM's image and size.
    pub machine: &'a JobVm,
    /// The guest's host name.
    pub hostname: String,
    /// A local directory for the archives.
    pub scratch: &'a Path,
    /// Gets the files that the job makes or changes.
    pub directory: &'a Path,
    /// Whether the guest gets the content of `directory`.
    pub has_input: bool,
    /// The job's script.
    pub script: Vec<u8>,
    /// The job's standard input.
    pub stdin: File,
    /// The command to run in the guest, with its arguments.
    pub words: Vec<String>,
    /// The job's variables.
    pub environment: BTreeMap<String, String>,
}

/// A VM that is booting for a job.
#[derive(Debug)]
pub struct Booting {
    qemu: Child,
    guest: Guest,
    /// QEMU's standard error, and the guest's console.
    messages: File,
    command: String,
    /// Shell code that chooses where to look for writes outside the directory.
    choose_trees: String,
    input: Listing,
    output: File,
    directory: PathBuf,
    /// The directory for the guest's copies of entries that cannot take their places.
    kept: PathBuf,
    /// The directory whose quota counts the clone.
    vms: PathBuf,
}

fn unnamed_file(dir: &Path) -> Result<File> {
    let path = dir.join(format!("{UNFINISHED}{}", disk::unique()));
    let mut options = File::options();
    std::os::unix::fs::OpenOptionsExt::mode(options.read(true).write(true).create_new(true), 0o600);
    let file = options.open(&path).at("create", &path)?;
    Disk::default().remove(&path).map(|()| file)
}

/// Reserves quota behind the end of a job's standard error, so that a full quota can still be reported there.
fn reserve_space(stderr: &File) {
    let reserve = |found: std::fs::Metadata| {
        Ok(rustix::fs::fallocate(stderr, rustix::fs::FallocateFlags::KEEP_SIZE, found.len(), MESSAGE_BYTES)?)
    };
    if let Err(error) = stderr.metadata().and_then(reserve) {
        tracing::debug!(%error, "no space is reserved for messages");
    }
}

/// Shell code for the device of a disk.
fn device(name: &str) -> String {
    format!("/dev/$(grep -lx {name} /sys/block/vd*/serial | cut -d/ -f4)")
}

impl Job<'_> {
    fn pack_job(&self, input: &Listing) -> Result<File> {
        let file = unnamed_file(self.scratch)?;
        let pack = || {
            let (mut packer, mut header, stdin) =
                (Packer::new(&file), tar::Header::new_gnu(), self.stdin.metadata()?);
            header.set_mode(0o755);
            // GNU tar warns of the time 0.
            header.set_mtime(1);
            packer.add(Path::new("script"), header.clone(), self.script.len() as u64, &self.script[..])?;
            packer.add(Path::new("stdin"), header, stdin.len(), &self.stdin)?;
            packer.add_directories(Path::new("work"), input)?;
            packer.finish()
        };
        pack().at("write an archive in", self.scratch).map(|()| file)
    }

    fn pack_input(&self) -> Result<(File, Listing)> {
        let file = unnamed_file(self.scratch)?;
        let mut packer = Packer::new(&file);
        if self.has_input {
            packer.add_top_and_tree(self.directory)?;
        }
        let listing =
            packer.finish().and_then(|()| archive::list(&file)).at("write an archive in", self.scratch)?;
        Ok((file, listing))
    }

    /// The shell code that runs the job. The directory also has its path on the host, unless the guest uses that.
    fn command(&self) -> String {
        let is_name = |name: &str| {
            name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
                && name.starts_with(|c: char| !c.is_ascii_digit())
        };
        let exported = self
            .environment
            .iter()
            .filter(|(name, _)| is_name(name) && !OF_THE_HOST.contains(&name.as_str()));
        let exports: String =
            exported.map(|(name, value)| format!("export {name}={}\n", quote(value))).collect();
        let (dir, words) =
            (quote(&self.directory.to_string_lossy()), self.words.iter().map(|word| quote(word)));
        format!(
            "cd {HOME}/work\n\
             [ -e {dir} ] || {{ mkdir -p {dir} && mount -o bind {HOME}/work {dir} && cd {dir}; }}\n\
             {exports}export HOME=/root TMPDIR=/tmp\numask {:03o}\n{} <{HOME}/stdin\n",
            access::umask(),
            words.collect::<Vec<_>>().join(" ")
        )
    }

    /// Clones the image, packs the input and starts QEMU.
    pub fn boot(self) -> Result<Booting> {
        let JobVm { image, cpus, memory, hypervisor } = self.machine;
        let vms = Layout::new(self.root).vms();
        let (image, mut clone) = (Image::find(self.root, image)?, unnamed_file(&vms)?);
        if image.description.iso {
            return refuse(format!("the image {} is an ISO, and a job needs a disk", image.name));
        }
        let home = self.environment.get("HOME").map(Path::new);
        let choose_trees = outside::choose_trees(home, self.directory)?;
        image.clone_file(DISK, &mut clone)?;
        let (mut seed, output, (packed, input)) =
            (qemu::memory_file()?, unnamed_file(self.scratch)?, self.pack_input()?);
        let content =
            Seed { identity: disk::unique(), hostname: &self.hostname, ..Seed::default() }.image()?;
        let shared = || {
            seed.write_all(&content)
                .and_then(|()| output.set_len(OUTPUT_MAX))
                .and_then(|()| output.try_clone())
        };
        let shared = { shared }().at("write a disk in", self.scratch)?;
        let mut qemu = Qemu::new(&self.hostname, (*cpus, None), *memory, None, hypervisor)?;
        qemu.disk(ROOT_DISK, clone, image.description.format)?;
        for (name, file) in
            [(seed::DISK, seed), ("job", self.pack_job(&input)?), ("input", packed), ("output", shared)]
        {
            qemu.disk(name, file, Format::Raw)?;
        }
        qemu.kernel(image.file(KERNEL)?, image.file(INITRD)?, image.description.append.as_deref())?;
        if image.description.firmware == Firmware::Uefi {
            qemu.temporary_uefi(image.file(UEFI_CODE)?.zip(image.file(UEFI_VARS)?))?;
        }
        qemu.display();
        // Nothing would wake a guest that suspends itself.
        qemu.args(["-no-reboot", "-global", "ICH9-LPC.disable_s3=1"]);
        let (guest, messages) = (Guest::attach(&mut qemu)?, unnamed_file(self.scratch)?);
        let start = || {
            let ((mut console, far), errors, mut log) =
                (UnixStream::pair()?, messages.try_clone()?, messages.try_clone()?);
            std::thread::Builder::new()
                .name("console".into())
                .spawn(move || std::io::copy(&mut console, &mut log))?;
            std::io::Result::Ok((far, errors))
        };
        let (console, errors) = start().at("record the console in", self.scratch)?;
        qemu.console(console)?;
        let (qemu, command) = (qemu.spawn(errors.into())?, self.command());
        Ok(Booting {
            qemu,
            guest,
            messages,
            command,
            choose_trees,
            input,
            output,
            directory: self.directory.to_owned(),
            kept: self.directory.join(format!("{}.kept.{}", self.hostname, disk::unique())),
            vms,
        })
    }
}

/// How a job has ended in its guest.
struct Ended {
    status: i32,
    /// The result of [`outside::find_writes`].
    outside: Option<Vec<String>>,
}

impl Booting {
    /// Runs the job and returns its exit status. It names each entry that does not come back on `stderr`.
    pub fn finish(mut self, stdout: &File, mut stderr: &File) -> Result<i32> {
        reserve_space(stderr);
        let ended = self.wait_for_boot().and_then(|()| self.attend(stdout, stderr));
        let ended = ended.map_err(|error| self.explain(&error));
        self.qemu.kill().and_then(|()| self.qemu.wait()).at("end the QEMU of", &self.directory)?;
        let Ended { status, outside } = ended?;
        let may_delete = outside.as_ref().is_some_and(Vec::is_empty);
        let applied =
            archive::apply_changes(&self.output, &self.input, &self.directory, &self.kept, may_delete);
        let Omissions { mut failed, mut skipped, .. } =
            applied.at("copy the job's files to", &self.directory)?;
        match outside {
            Some(lines) => failed.extend(lines),
            None => skipped
                .push("any file outside the job's directory: the guest lacks find, sort or uniq".into()),
        }
        for line in failed.iter().chain(&skipped) {
            let line = format!("brickyard: not copied back: {line}\n");
            stderr.write_all(line.as_bytes()).at("write the job's output in", &self.directory)?;
        }
        let kept = if self.kept.exists() {
            format!("; the guest's copies are in {:?}", self.kept)
        } else {
            String::new()
        };
        match failed.len() {
            0 => Ok(status),
            count => refuse(format!(
                "the job has ended with {status}, but {count} of its files did not come back{kept}"
            )),
        }
    }

    /// QEMU stops a guest whose disk has no space, and its agent is then silent.
    fn explain(&self, error: &Error) -> Error {
        let write = |mut file: File| {
            file.write_all(&[1; MESSAGE_BYTES as usize])
                .and_then(|()| file.sync_all())
                .at("write in", &self.vms)
        };
        let cause = match unnamed_file(&self.vms).and_then(write) {
            Err(probe) if probe.is_full() => {
                "; the VM's disk cannot grow, because a quota or the filesystem is full"
            }
            _ => "",
        };
        Error::Refused(format!("{error}{cause}; none of the job's files is copied back"))
    }

    fn wait_for_boot(&self) -> Result<()> {
        let begun = Instant::now();
        let booted = self.guest.wait(|| match begun.elapsed() < BOOT_WITHIN {
            true => Ok(()),
            false => refuse("the guest does not answer: the image needs qemu-guest-agent".into()),
        });
        booted.map_err(|error| match hook::last_line(&self.messages, 0) {
            Some(line) => Error::Refused(format!("{error}; the VM's last output: {line}")),
            None => error,
        })
    }

    fn attend(&self, mut stdout: &File, mut stderr: &File) -> Result<Ended> {
        let mut run = |script: &str| {
            self.guest.run(script, |frame| {
                match frame {
                    Some(Frame::Output(bytes)) => stdout.write_all(&bytes),
                    Some(Frame::Errors(bytes)) => stderr.write_all(&bytes).map(|()| reserve_space(stderr)),
                    _ => Ok(()),
                }
                .at("write the job's output in", &self.directory)
            })
        };
        // BusyBox's tar fails on an empty archive.
        let input = if self.input.is_empty() {
            String::new()
        } else {
            format!(" && tar -xf {} -C work", device("input"))
        };
        let unpack = format!("mkdir -p {HOME}/work && cd {HOME}{input} && tar -xf {}", device("job"));
        if run(&format!("{unpack} && {} || exit\n{}; exit 0", self.choose_trees, outside::record()))? != 0 {
            return refuse(
                "the guest could not unpack the job's directory: does it fit on the image's disk?".into(),
            );
        }
        let status = run(&self.command)?;
        let dir = quote(&self.directory.to_string_lossy());
        let unmount = format!("[ ! {dir} -ef {HOME}/work ] || umount -l {dir}");
        if run(&format!("{unmount}; tar -cf {} -C {HOME}/work . && sync", device("output")))? != 0 {
            return refuse("the guest could not pack the job's directory".into());
        }
        Ok(Ended { status, outside: outside::find_writes(&self.guest)? })
    }
}
