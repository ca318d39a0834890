//! `brickyard install`: the program with its links, units, manual pages and DRMAA library. The package holds the same files.

mod commands;
mod library;
mod manuals;

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use clap::Args;
use rustix::fs::Mode;

use self::commands::{GRID_ENGINE, SLURM};
use crate::launch::mount;

/// The program's path in the units of `dist/systemd`.
const PROGRAM_IN_UNITS: &str = "/usr/local/bin/brickyard";
/// Directories below the prefix that hold only installed files, the deepest first.
const OWN_DIRS: [&str; 5] =
    [GRID_ENGINE.own_dir, SLURM.own_dir, "lib/brickyard", "share/brickyard", library::HEADER_DIR];

/// The names and contents of files in a directory of `dist`.
macro_rules! dist {
    ($($dir:literal / $name:literal),* $(,)?) => {
        [$(($name, include_str!(concat!("../../../dist/", $dir, "/", $name)))),*]
    };
}

const UNITS: [(&str, &str); 9] = dist![
    "systemd" / "brickyard-namespace.service",
    "systemd" / "brickyard-brick@.service",
    "systemd" / "brickyard-master.service",
    "systemd" / "brickyard-agent.service",
    "systemd" / "brickyard-agent.service.d/10-jobs.conf",
    "systemd" / "jobs-brickyard.service",
    "systemd" / "brickyard-dashboard.service",
    "systemd" / "brickyard-node.service",
    "systemd" / "brickyard-boot-server@.service",
];
/// The directory of the one drop-in among them.
const DROP_INS: &str = "brickyard-agent.service.d";
const GENERATORS: [(&str, &str); 1] = dist!["systemd" / "brickyard-generator"];
/// needrestart reads no directory outside of `/etc`.
const NEEDRESTART_DIR: &str = "/etc/needrestart/conf.d";
const NEEDRESTART: [(&str, &str); 1] = dist!["needrestart" / "brickyard.conf"];
const SYSCTLS: [(&str, &str); 1] = dist!["sysctl" / "90-brickyard.conf"];
const SYSUSERS: [(&str, &str); 1] = dist!["sysusers" / "brickyard.conf"];
/// Files that an administrator copies and edits.
const EXAMPLES: [(&str, &str); 3] =
    dist!["systemd" / "mnt-brickyard.mount", "prometheus" / "alerts.yml", "grafana" / "brickyard.json"];

/// Options of `brickyard install`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Install the program in DIR/bin
    #[arg(long, value_name = "DIR", default_value = "/usr/local", value_parser = prefix)]
    prefix: PathBuf,
    /// Put the files below DIR, for a package or an image. This leaves out qsub and the others in the prefix's bin
    #[arg(long, value_name = "DIR")]
    destdir: Option<PathBuf>,
    /// Install only qsub and the other links in the prefix's bin
    #[arg(long, conflicts_with = "destdir")]
    commands_only: bool,
    /// Also link sbatch and Slurm's other commands in the prefix's bin. Only a first installation does that by itself
    #[arg(long, conflicts_with_all = ["destdir", "remove"])]
    slurm: bool,
    /// Remove the installed files
    #[arg(long)]
    remove: bool,
}

/// The prefix becomes a part of the units, where other characters have a meaning.
fn prefix(text: &str) -> Result<PathBuf, String> {
    let is_plain = text.chars().all(|char| char.is_ascii_alphanumeric() || "/._+-".contains(char));
    if text.starts_with('/') && is_plain {
        return Ok(text.into());
    }
    Err("give an absolute path of letters, digits and . _ + -".to_owned())
}

enum Content {
    /// A copy of the running program.
    Program,
    /// A symbolic link to the installed program.
    Link,
    /// A symbolic link to a file in the same directory.
    LinkTo(&'static str),
    Bytes(Vec<u8>),
    Script(&'static str),
}

impl Options {
    fn program(&self) -> PathBuf {
        self.prefix.join("bin/brickyard")
    }

    /// A directory that systemd searches.
    fn system_lib(&self) -> &'static Path {
        Path::new(if self.prefix == Path::new("/usr") { "/usr/lib" } else { "/usr/local/lib" })
    }

    fn units(&self) -> PathBuf {
        self.system_lib().join("systemd/system")
    }

    /// Where a path of the installed system is now.
    fn staged(&self, path: &Path) -> PathBuf {
        self.destdir
            .as_ref()
            .map_or_else(|| path.to_owned(), |dir| dir.join(path.strip_prefix("/").unwrap_or(path)))
    }

    fn files(&self, definition: clap::Command) -> Result<Vec<(PathBuf, Content)>> {
        let (prefix, program) = (&self.prefix, self.program());
        // mount(8) looks only in /sbin, which is a link to /usr/sbin on most systems.
        let sbin = Path::new(if self.staged(Path::new("/sbin")).exists() { "/sbin" } else { "/usr/sbin" });
        let units = self.units();
        let unit =
            |text: &str| Content::Bytes(text.replace(PROGRAM_IN_UNITS, &program.to_string_lossy()).into());
        let helpers = mount::NAMES.into_iter().chain([mount::UMOUNT_PROGRAM]).map(|name| sbin.join(name));
        let own = [GRID_ENGINE, SLURM].map(|family| family.in_dir(&prefix.join(family.own_dir)));
        let links = helpers.chain(own.into_iter().flatten());

        let mut files = vec![(program.clone(), Content::Program)];
        files.extend(links.map(|path| (path, Content::Link)));
        files.extend(UNITS.map(|(name, text)| (units.join(name), unit(text))));
        let generators = units.with_file_name("system-generators");
        files.extend(GENERATORS.map(|(name, text)| (generators.join(name), Content::Script(text))));
        let mut add_texts = |dir: &Path, texts: &[(&str, &str)]| {
            files.extend(texts.iter().map(|&(name, text)| (dir.join(name), Content::Bytes(text.into()))));
        };
        add_texts(&prefix.join("share/brickyard"), &EXAMPLES);
        add_texts(&self.system_lib().join("sysctl.d"), &SYSCTLS);
        add_texts(&self.system_lib().join("sysusers.d"), &SYSUSERS);
        add_texts(Path::new(NEEDRESTART_DIR), &NEEDRESTART);
        let manuals = manuals::all(definition)?.into_iter();
        files.extend(manuals.map(|(path, bytes)| (prefix.join("share").join(path), Content::Bytes(bytes))));
        let own = std::env::current_exe().context("cannot find this program")?;
        match if self.remove { Some(Vec::new()) } else { library::of_program(&own)? } {
            Some(bytes) => files.extend(library::files(prefix, bytes)),
            None => println!("DRMAA is left out: there is no libdrmaa.so beside {}", own.display()),
        }
        Ok(files)
    }

    /// The links in the prefix's `bin` to make or to remove.
    fn links(&self) -> Vec<PathBuf> {
        let prefix = &self.prefix;
        if self.remove {
            return [GRID_ENGINE.installed(prefix), SLURM.installed(prefix)].concat();
        }
        let has_slurm = self.slurm || !self.program().exists() || !SLURM.installed(prefix).is_empty();
        [GRID_ENGINE.free(prefix), if has_slurm { SLURM.free(prefix) } else { Vec::new() }].concat()
    }

    /// Replaces a file in one step, so a program that is running keeps its old one.
    fn put(&self, path: &Path, content: &Content) -> io::Result<()> {
        path.parent().map(fs::create_dir_all).transpose()?;
        let new = path.with_file_name(".brickyard.new");
        remove(&new)?;
        match content {
            Content::Link => symlink(self.program(), &new)?,
            Content::LinkTo(name) => symlink(name, &new)?,
            Content::Bytes(bytes) => fs::write(&new, bytes)?,
            Content::Script(text) => {
                fs::write(&new, text)?;
                fs::set_permissions(&new, Permissions::from_mode(0o755))?;
            }
            Content::Program => {
                fs::copy("/proc/self/exe", &new)?;
                fs::set_permissions(&new, Permissions::from_mode(0o755))?;
                fs::File::open(&new)?.sync_all()?;
            }
        }
        fs::rename(&new, path)
    }
}

fn remove(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
        .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn remove_if_empty(dir: &Path) -> io::Result<()> {
    let is_harmless =
        |error: &io::Error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty);
    fs::remove_dir(dir).or_else(|error| if is_harmless(&error) { Ok(()) } else { Err(error) })
}

/// Installs or removes the files. `definition` is the program's command line.
///
/// # Errors
/// A file cannot be written or removed. Running it again completes the work.
pub fn run(options: &Options, definition: clap::Command) -> Result<ExitCode> {
    rustix::process::umask(Mode::from_raw_mode(0o022));
    let mut files = if options.commands_only { Vec::new() } else { options.files(definition)? };
    if options.destdir.is_none() {
        files.extend(options.links().into_iter().map(|path| (path, Content::Link)));
    }
    for (path, content) in &files {
        let path = options.staged(path);
        let done = if options.remove { remove(&path) } else { options.put(&path, content) };
        let advice = if rustix::process::geteuid().is_root() { "" } else { " (run it as root)" };
        done.with_context(|| format!("cannot change {}{advice}", path.display()))?;
    }
    if options.commands_only {
        return Ok(ExitCode::SUCCESS);
    }
    if options.remove {
        let dirs =
            OWN_DIRS.into_iter().map(|dir| options.prefix.join(dir)).chain([options.units().join(DROP_INS)]);
        for dir in dirs.map(|dir| options.staged(&dir)) {
            remove_if_empty(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
        }
    }
    if options.destdir.is_none() && Path::new("/run/systemd/system").exists() {
        let status =
            Command::new("systemctl").arg("daemon-reload").status().context("cannot run systemctl")?;
        ensure!(status.success(), "`systemctl daemon-reload` has failed");
        if !options.remove {
            let status = Command::new("systemd-sysusers").arg(SYSUSERS[0].0).status();
            ensure!(
                status.context("cannot run systemd-sysusers")?.success(),
                "`systemd-sysusers` has failed"
            );
        }
    }
    let verb = if options.remove { "removed" } else { "installed" };
    println!("{verb} {} and {} other files", options.staged(&options.program()).display(), files.len() - 1);
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_adds_no_slurm_command_to_the_path() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let (prefix, bin) = (dir.path().to_owned(), dir.path().join("bin"));
        let plain = Options { prefix, destdir: None, commands_only: false, slurm: false, remove: false };
        let (asked, links_sbatch) = (Options { slurm: true, ..plain.clone() }, |options: &Options| {
            options.links().contains(&bin.join("sbatch"))
        });
        // This machine may have a Slurm.
        let is_free = !SLURM.free(&plain.prefix).is_empty();
        assert_eq!(links_sbatch(&plain), is_free);
        fs::create_dir(&bin)?;
        fs::write(plain.program(), "")?;
        assert_eq!((links_sbatch(&plain), links_sbatch(&asked)), (false, is_free));
        fs::write(bin.join("scancel"), "Slurm's own")?;
        assert!(!links_sbatch(&asked));
        Ok(())
    }

    #[test]
    fn the_account_of_qemu_gets_the_number_that_it_has_without_a_name() {
        let line = format!("\nu {} {} ", files::users::QEMU, files::users::QEMU_NUMBER);
        assert!(SYSUSERS[0].1.contains(&line));
    }

    #[test]
    fn generator_orders_jobs_after_all_mounts_and_a_daemon_after_its_own() -> Result<()> {
        if Command::new("systemd-escape").arg("--version").output().is_err() {
            eprintln!("skipped: needs systemd-escape");
            return Ok(());
        }
        let dir = tempfile::tempdir()?;
        let [fstab, units, output] = ["fstab", "units", "output"].map(|name| dir.path().join(name));
        fs::write(
            &fstab,
            "h:/ /my\\040data/ brickyard _netdev,nofail 0 0\nh2:/ /other brickyard nofail 0 0\n",
        )?;
        let master = "brickyard-master.service.d";
        fs::create_dir_all(units.join(master))?;
        let text = "[Service]\nExecStart=\nExecStart=brickyard master --root '/my data/.cluster'\n";
        fs::write(units.join(master).join("override.conf"), text)?;
        let mut generator = Command::new("sh");
        generator.args(["-c", GENERATORS[0].1, "generator"]).arg(&output);
        assert!(generator.env("SYSTEMD_FSTAB", fstab).env("SYSTEMD_UNIT_PATH", units).status()?.success());
        let (read, own) = (
            |dir| fs::read_to_string(output.join(dir).join("mount.conf")),
            "[Unit]\nAfter=my\\x20data.mount\n",
        );
        assert_eq!(read(master)?, own);
        assert_eq!(read("jobs-brickyard.service.d")?, format!("{own}[Unit]\nAfter=other.mount\n"));
        assert_eq!(fs::read_dir(&output)?.count(), 2);
        Ok(())
    }
}
