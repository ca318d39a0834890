//! Encrypts a device with the system's `cryptsetup`. The key is a file on the system disk, which systemd uses at each boot.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use wire::id::NodeId;
use wire::net::pki::random_id;

use crate::dirs;
use crate::setup::step::{self, Step, shell_line};

/// The signature of an encrypted device.
pub const SIGNATURE: &str = "crypto_LUKS";
/// The size of its header.
pub const HEADER_MIB: u64 = 16;
const KEYS: &str = "/etc/brickyard/keys";
const CRYPTTAB: &str = "/etc/crypttab";

#[derive(Debug, Clone)]
pub struct Luks {
    pub device: PathBuf,
    pub uuid: String,
}

/// Fails unless this host can encrypt a device, and open it at boot.
pub fn check_programs() -> Result<()> {
    step::output(["cryptsetup", "--version"]).context("install the package cryptsetup-bin or cryptsetup")?;
    let opener = |dir: &&str| Path::new(dir).join("systemd/systemd-cryptsetup").exists();
    ensure!(["/usr/lib", "/lib"].iter().any(opener), "install the package systemd-cryptsetup");
    Ok(())
}

impl Luks {
    fn name(&self) -> String {
        format!("brickyard-{}", self.uuid)
    }

    pub fn key(&self) -> String {
        format!("{KEYS}/{}.key", self.uuid)
    }

    /// The device that shows the plain data.
    pub fn mapping(&self) -> PathBuf {
        Path::new("/dev/mapper").join(self.name())
    }

    fn command(&self, verb: &str, rest: &[&str]) -> Vec<String> {
        let key = self.key();
        let device = self.device.display().to_string();
        ["cryptsetup", verb, "--key-file", &key, &device]
            .iter()
            .chain(rest)
            .map(|word| (*word).to_owned())
            .collect()
    }

    /// The key is random, so stretching it would only slow the boot.
    pub fn format_command(&self) -> Vec<String> {
        let stretching = ["--pbkdf", "pbkdf2", "--pbkdf-force-iterations", "1000"];
        self.command(
            "luksFormat",
            &[&["--batch-mode", "--type", "luks2", "--uuid", &self.uuid][..], &stretching].concat(),
        )
    }

    /// Gives the device a key and a header, unless an interrupted run has done so, and opens it.
    pub fn create(&self) -> Result<()> {
        if !Path::new(&self.key()).exists() {
            dirs::create_durably(Path::new(KEYS))?;
            let key = format!("{}{}", NodeId(random_id()?), NodeId(random_id()?));
            dirs::publish(Path::new(&self.key()), key.as_bytes())?;
        }
        if step::output(self.command("open", &["--test-passphrase"])).is_err() {
            step::output(self.format_command())?;
        }
        self.open()
    }

    pub fn open(&self) -> Result<()> {
        if !self.mapping().exists() {
            step::output(self.command("open", &[&self.name()]))?;
        }
        Ok(())
    }

    /// Adds its line to `/etc/crypttab`.
    pub fn list(&self) -> Step {
        let name = self.name();
        let line = format!("{name} UUID={} {} luks,nofail", self.uuid, self.key());
        let shown = format!("{} >>{CRYPTTAB}", shell_line(["printf", r"\n%s\n", &line]));
        let append = move || {
            let mut table = File::options().append(true).create(true).open(CRYPTTAB)?;
            table.write_all(format!("\n{line}\n").as_bytes())?;
            Ok(table.sync_all()?)
        };
        let is_listed = move || {
            let has_line = |table: String| table.lines().any(|line| line.starts_with(&name));
            Ok(Path::new(CRYPTTAB).exists() && has_line(files::text_file::read(Path::new(CRYPTTAB))?))
        };
        Step::call(shown, append).unless(is_listed)
    }
}
