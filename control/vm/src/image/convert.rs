//! The steps of an import that need `qemu-img`. It is always told the format, and opens no backing file.

use std::fs::{File, Permissions};
use std::io::Seek;
use std::os::unix::fs::PermissionsExt;

use files::{At, Result};
use serde_json::{Value, json};

use super::READ_ONLY;
use super::boot::TABLE_BYTES;
use super::copy::{copy, interrupted};
use super::format::{Bytes, QCOW2_MAGIC};
use super::recognize::Foreign;
use super::tool::{INPUT, OUTPUT, Tool};
use super::unpack::{Layer, Unpacker};

const PROGRAM: &str = "qemu-img";

/// The name under which `qemu-img` opens its standard input.
fn input(driver: &str) -> String {
    let mut options = json!({
        "driver": driver,
        "backing": null,
        "file": { "driver": "file", "filename": INPUT, "locking": "off" },
    });
    if driver == "vpc" {
        // The geometry of a VHD can be smaller than its content.
        options["force_size_calc"] = "current_size".into();
    }
    format!("json:{options}")
}

impl Unpacker<'_, '_> {
    /// Refuses a disk whose tables are damaged or lead past its end.
    pub fn check_tables(&mut self, file: &File, driver: &str) -> Result<()> {
        /// Leaked clusters only waste space.
        const ONLY_LEAKS: i32 = 3;
        /// The driver checks when it opens the file.
        const NO_CHECK: i32 = 63;
        let (outcome, _) = self.ask(PROGRAM, &["check", "-q", &input(driver)], file)?;
        if matches!(outcome.status.code(), Some(ONLY_LEAKS | NO_CHECK)) {
            Ok(())
        } else {
            self.check_outcome(&outcome)
        }
    }

    /// The first bytes that a guest sees of a qcow2 disk.
    pub fn start_of_qcow2(&mut self, file: &File) -> Result<Bytes> {
        let operands = [format!("bs={TABLE_BYTES}"), format!("if={INPUT}"), format!("of={OUTPUT}")];
        let args =
            ["dd", "-U", "-f", "qcow2", "-O", "raw", "count=1", &operands[0], &operands[1], &operands[2]];
        let (outcome, start) = self.ask(PROGRAM, &args, file)?;
        self.check_outcome(&outcome).map(|()| Bytes(start))
    }

    /// Converts to qcow2, whose size and checksum depend on the content and not on the capacity.
    pub fn convert(&mut self, from: &File, foreign: Foreign) -> Result<Layer> {
        let driver = match foreign {
            Foreign::Vmdk => "vmdk",
            Foreign::Vhd => "vpc",
            Foreign::Vhdx => "vhdx",
            Foreign::Vdi => "vdi",
        };
        let (outcome, info) = self.ask(PROGRAM, &["info", "--output=json", &input(driver)], from)?;
        self.check_outcome(&outcome)?;
        match serde_json::from_slice::<Value>(&info).ok().and_then(|info| info["virtual-size"].as_u64()) {
            Some(capacity) => self.check_size(capacity)?,
            None => return self.refuse(format!("{PROGRAM} does not say how large it is")),
        }
        self.check_tables(from, driver)?;
        // The program may run as another user. The staged directory is closed to that user.
        let ((mut file, path), source) = (self.create(0o666)?, self.source());
        let (args, output) =
            (["convert", "-q", "-O", "qcow2", &input(driver), OUTPUT], file.try_clone().at("open", &path)?);
        let outcome = Tool::start(PROGRAM, &args, from, output.into())?
            .wait(|| interrupted((self.progress)(file.metadata().at("stat", &path)?.len(), 0)))?;
        file.set_permissions(Permissions::from_mode(READ_ONLY))
            .and_then(|()| file.sync_all())
            .and_then(|()| file.rewind())
            .at("write the conversion of", source)?;
        if !outcome.status.success() || !Bytes::read(&file, 0, 4).at("read", &path)?.has(0, QCOW2_MAGIC) {
            return self.refuse(format!("it was not converted; {}", outcome.said));
        }
        let part = copy(&mut file, &path, None, self.progress)?;
        Ok(Layer { file, path, part })
    }
}
