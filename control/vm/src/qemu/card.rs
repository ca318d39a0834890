//! The options for a network card.

use std::os::fd::RawFd;

use super::Qemu;
use crate::card::Card;

impl Qemu {
    pub fn card(&mut self, card: &Card, tap: RawFd) {
        let (mac, mtu) = (card.mac(), card.network.mtu());
        self.args(["-netdev", &format!("tap,id=tap{tap},fd={tap}")]);
        // Without a boot ROM the card is the same under every QEMU package.
        self.args(["-device", &format!("virtio-net-pci,netdev=tap{tap},mac={mac},host_mtu={mtu},romfile=")]);
    }
}
