//! A card's tap device.
//!
//! A VM's owner can take the tap's descriptor from QEMU, and so keep the device alive. Each tap therefore has a record
//! in `taps/` of the local directory. The record holds the device's index, and the supervisor keeps it locked.
//!
//! 1. A tap has its filter before it joins the bridge, and until it is deleted.
//! 2. A tap is deleted when its supervisor ends, whoever has a descriptor. `a_kept_descriptor_ends_with_the_run`,
//!    `the_tap_of_a_killed_supervisor_is_filtered_until_it_is_deleted`
//! 3. A tap neither changes its bridge's MAC address nor lowers its MTU. `a_tap_leaves_the_bridge_as_it_is`

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use files::disk::{self, Disk};
use files::{At, Result, refuse};
use nix::libc;
use plan::config::networks::DEVICE_PREFIX;
use serde::Deserialize;

use super::{bridge, filter, index_of, lock, run_script};
use crate::card::Card;

const RECORDS: &str = "taps";
/// The kernel's limit for a tap. That of a bridge is higher.
const MTU_MAX: u16 = 65521;
/// `addr_assign_type` of a device whose address was set explicitly.
const ADDRESS_IS_SET: &str = "3\n";

/// A tap device on its bridge. Dropping it deletes the device.
#[derive(Debug)]
pub(crate) struct Tap {
    pub file: File,
    name: String,
    records: PathBuf,
    _record: File,
}

impl Tap {
    /// `local` is the directory that the agent and the supervisors of this host share.
    pub fn new(card: &Card, local: &Path) -> Result<Tap> {
        let bridge = bridge::of(&card.network);
        if index_of(&bridge).is_none() {
            return refuse(format!("this host has no bridge {bridge} for the network {}", card.network.name));
        }
        sweep(local)?;
        let tap =
            Tap::create(format!("{DEVICE_PREFIX}t{:08x}", card.address.to_bits()), local.join(RECORDS))?;
        let (name, link) = (&tap.name, Link::read(&bridge)?);
        run_script("tc", &filter::of_tap(name, card))?;
        link.pin_address()?;
        // A bridge takes the lowest MTU of its ports.
        let mtu = link.mtu.max(card.network.mtu()).min(MTU_MAX);
        // Without an IPv6 address of its own, the tap offers the guest no way to the host.
        run_script(
            "ip",
            &format!("link set {name} addrgenmode none mtu {mtu}\nlink set {name} master {bridge} up\n"),
        )?;
        Ok(tap)
    }

    fn create(name: String, records: PathBuf) -> Result<Tap> {
        Disk::default().make_dir(&records, 0o700)?;
        let (_turn, path) = (lock(&records)?, records.join(&name));
        let file = open_device(&name).at("create the tap device", Path::new(&name))?;
        let index =
            nix::net::if_::if_nametoindex(name.as_str()).at("find the tap device", Path::new(&name))?;
        let mut record = File::create_new(&path).at("create", &path)?;
        record.lock().and_then(|()| write!(record, "{index}")).at("write", &path)?;
        Ok(Tap { file, name, records, _record: record })
    }
}

impl Drop for Tap {
    fn drop(&mut self) {
        if let Err(error) = lock(&self.records).and_then(|_turn| delete(&self.records, &self.name)) {
            tracing::warn!(%error, "the agent deletes the tap {} later", self.name);
        }
    }
}

/// Deletes the taps whose supervisors have died.
pub(crate) fn sweep(local: &Path) -> Result<()> {
    let records = local.join(RECORDS);
    let Some(_turn) = disk::optional(lock(&records))? else { return Ok(()) };
    for name in disk::names(&records)? {
        let path = records.join(&name);
        let is_abandoned = File::open(&path).at("open", &path)?.try_lock().is_ok();
        if is_abandoned && delete(&records, &name)? {
            tracing::warn!("deleted the tap {name}, which had outlived its VM's supervisor");
        }
    }
    Ok(())
}

/// Deletes a tap and its record, and returns whether the device still existed. The caller has locked `records`.
fn delete(records: &Path, name: &str) -> Result<bool> {
    let path = records.join(name);
    let recorded = std::fs::read_to_string(&path).at("read", &path)?;
    // Another cluster on this machine may have a tap of the same name by now.
    let exists = || index_of(name).is_some_and(|index| recorded.parse() == Ok(index));
    let existed = exists();
    if existed {
        // The last descriptor may be closed in the meantime.
        run_script("ip", &format!("link delete {name}\n"))
            .or_else(|error| if exists() { Err(error) } else { Ok(String::new()) })?;
    }
    Disk::default().remove(&path)?;
    Ok(existed)
}

/// A bridge, as `ip -json` prints it.
#[derive(Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Link {
    ifname: String,
    address: String,
    mtu: u16,
}

impl Link {
    pub fn read(device: &str) -> Result<Link> {
        let output = run_script("ip", &format!("link show dev {device}\n"))?;
        match serde_json::from_str::<[Link; 1]>(&output) {
            Ok([link]) => Ok(link),
            Err(error) => refuse(format!("{device} is not a bridge: {error}")),
        }
    }

    /// A bridge whose address was never set takes the lowest of its ports. A high address for the tap would not be
    /// enough: the tap may be the only port, and whoever has its descriptor can change its address.
    fn pin_address(&self) -> Result<()> {
        let Link { ifname, address, .. } = self;
        // Setting an address empties the bridge's neighbour table, so it is done only once.
        let is_set = std::fs::read_to_string(format!("/sys/class/net/{ifname}/addr_assign_type"))
            .is_ok_and(|kind| kind == ADDRESS_IS_SET);
        // A bridge that has lost its last port has no address.
        if !is_set && address != "00:00:00:00:00:00" {
            run_script("ip", &format!("link set dev {ifname} address {address}\n"))?;
        }
        Ok(())
    }
}

/// Creates a tap device, which must not exist yet.
#[allow(unsafe_code)]
pub(super) fn open_device(name: &str) -> std::io::Result<File> {
    let file = File::options().read(true).write(true).open("/dev/net/tun")?;
    let flags = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR | libc::IFF_TUN_EXCL;
    // `struct ifreq`: the name, then the flags at the start of a union.
    let mut request = [0u8; size_of::<libc::ifreq>()];
    request[..libc::IFNAMSIZ - 1].iter_mut().zip(name.bytes()).for_each(|(to, byte)| *to = byte);
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&(flags as u16).to_ne_bytes());
    // SAFETY: the descriptor is open, and the kernel reads and writes at most one `ifreq` at this address.
    nix::errno::Errno::result(unsafe {
        libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr())
    })?;
    Ok(file)
}
