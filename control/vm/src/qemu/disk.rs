//! The options for a disk.

use std::fs::File;

use files::{At, Error, Result};
use rustix::fs::OFlags;
use serde_json::json;

use super::{Qemu, ROOT_DISK, this};
use crate::image::Format;
use crate::image::format::Head;

impl Qemu {
    /// Adds a block node for a device to use. The file's flags decide how QEMU uses it.
    pub(super) fn node(&mut self, name: &str, file: File, format: Format) -> Result<()> {
        let (head, meta) = (
            Head::read(&file).at("read a disk for", this())?,
            file.metadata().at("stat a disk for", this())?,
        );
        head.virtual_size(format, meta.len())
            .map_err(|why| Error::Refused(format!("the disk is refused: {why}")))?;
        let (flags, fd) = (rustix::fs::fcntl_getfl(&file).at("stat a disk for", this())?, self.keep(file)?);
        let mut node = json!({
            "node-name": name,
            "driver": format,
            "read-only": !flags.contains(OFlags::RDWR),
            "discard": "unmap",
            "cache": { "direct": flags.contains(OFlags::DIRECT) },
            // The run's guarded lock is the exclusion. The locks of a hung QEMU would only delay a failover.
            "file": { "driver": "file", "filename": format!("/dev/fdset/{fd}"), "locking": "off" },
        });
        if format == Format::Qcow2 {
            node["backing"] = serde_json::Value::Null;
        }
        self.args(["-add-fd", &format!("fd={fd},set={fd}"), "-blockdev", &node.to_string()]);
        Ok(())
    }

    /// Adds a disk, which the guest finds by `name` as its serial number.
    pub fn disk(&mut self, name: &str, file: File, format: Format) -> Result<()> {
        self.node(name, file, format)?;
        let boot = if name == ROOT_DISK { ",bootindex=1" } else { "" };
        self.args([
            "-device",
            &format!("virtio-blk-pci,drive={name},serial={name},werror=stop,rerror=stop{boot}"),
        ]);
        Ok(())
    }
}
