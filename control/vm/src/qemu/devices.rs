//! The options for the display and for CD drives. Neither moves the PCI slot of another device.

use std::fs::File;

use files::Result;

use super::Qemu;
use crate::image::Format;

/// The most CD drives of a VM.
pub(crate) const CDROMS_MAX: usize = 4;

impl Qemu {
    /// Adds a display adapter, a tablet, and a VNC server that listens nowhere.
    pub fn display(&mut self) {
        // `graphics=off` makes SeaBIOS copy its screen to the serial port. OVMF always does that.
        self.args(["-machine", "graphics=off", "-vnc", "none", "-device", "VGA,addr=0x1e"]);
        // A viewer's pointer matches the guest's only with absolute positions.
        self.args(["-device", "qemu-xhci,addr=0x1d", "-device", "usb-tablet"]);
    }

    /// Adds a drive on the chipset's SATA controller. The firmware tries it after the first disk, so an installed system
    /// boots in place of its installer.
    pub fn cdrom(&mut self, index: usize, file: File) -> Result<()> {
        let (name, order) = (format!("cdrom{index}"), index + 2);
        self.node(&name, file, Format::Raw)?;
        self.args(["-device", &format!("ide-cd,drive={name},bus=ide.{index},rerror=stop,bootindex={order}")]);
        Ok(())
    }
}
