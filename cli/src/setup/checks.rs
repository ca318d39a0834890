//! The checks of a host before `setup` or `join` changes anything. Each error names its remedy.

use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::path::{Component, Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use files::names;
use wire::meta::MAX_CLOCK_STEP;
use wire::net::{Endpoint, check_listen};

use super::present::Present;
use super::{disk, fstab};
use crate::dirs;
use crate::term::errors::one_line;

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// Docker and libvirt give these interfaces the same address on every host.
const LOCAL_BRIDGES: [&str; 2] = ["docker", "virbr"];

/// The failed checks, so that one run reports all of them.
#[derive(Debug, Default)]
pub struct Problems(Vec<String>);

impl Problems {
    pub fn note<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.0.push(one_line(&error))).ok()
    }

    pub fn require(&mut self, holds: bool, problem: &str) {
        self.0.extend((!holds).then(|| problem.to_owned()));
    }

    /// Fails if there are problems. An error is one line, so several are printed here.
    pub fn finish(self) -> Result<()> {
        match &self.0[..] {
            [] => Ok(()),
            [only] => bail!("{only}"),
            all => {
                all.iter().for_each(|problem| eprintln!("brickyard: {problem}"));
                bail!("nothing was changed, because of these {} problems", all.len())
            }
        }
    }
}

pub fn system(problems: &mut Problems) {
    problems.require(
        Path::new("/run/systemd/system").is_dir(),
        "systemd does not run here: boot the host with it, or use `brickyard up`, which needs no units",
    );
    problems.require(Path::new("/dev/fuse").exists(), &fs_client::MountProblem::NoFuse.to_string());
    problems.note(crate::process::kernel::check());
}

pub fn host_name() -> Result<String> {
    own_name(&rustix::system::uname().nodename().to_string_lossy())
}

fn own_name(name: &str) -> Result<String> {
    let remedy = "set another with `hostnamectl set-hostname NAME`";
    names::check_host_name(name).map_err(|error| anyhow!("{error}: {remedy}"))?;
    ensure!(
        names::short_name(name) != "localhost",
        "the host name {name} names no host in a cluster: {remedy}"
    );
    Ok(name.to_owned())
}

/// `members` are the other hosts. The domain does not count, because the inventory of nodes omits it.
pub fn name_is_free(name: &str, members: &[String]) -> Result<()> {
    if let Some(other) = members.iter().find(|other| names::short_name(other) == names::short_name(name)) {
        bail!("the cluster already has a host {other}: rename this one with `hostnamectl set-hostname NAME`");
    }
    Ok(())
}

/// The address at which the other hosts reach this one: the given one, that of the last run, or the obvious one.
pub fn address(given: Option<IpAddr>, present: Option<&Present>, servers: &[SocketAddr]) -> Result<IpAddr> {
    let mut cards = nodes::network::cards()?;
    let is_own = |address: &IpAddr| cards.iter().any(|card| card.address == *address);
    if let Some(given) = given {
        ensure!(
            is_reachable(given),
            "other hosts cannot reach {given}: give --address an address of their network"
        );
        ensure!(
            is_own(&given),
            "this host has no address {given}: give --address one that `ip address` shows"
        );
        return Ok(given);
    }
    // An interrupted move has changed the namespace server first.
    let of_server = present.and_then(|present| present.namespace.as_ref()).map(|server| server.listen.ip());
    if let Some(earlier) = of_server.into_iter().chain(present.and_then(Present::address)).find(is_own) {
        return Ok(earlier);
    }
    cards.retain(|card| !LOCAL_BRIDGES.iter().any(|name| card.name.starts_with(name)));
    // After a move, the default route may lead to the former subnet through another interface.
    let mac = present.and_then(|present| present.host.as_ref()?.mac.as_ref());
    if mac.is_some() && cards.iter().any(|card| card.mac.as_ref() == mac && is_reachable(card.address)) {
        cards.retain(|card| card.mac.as_ref() == mac);
    } else if let Some(routed) =
        servers.iter().filter_map(source_towards).find(|source| is_reachable(*source))
    {
        return Ok(routed);
    }
    only_candidate(cards.iter().map(|card| card.address).collect())
}

/// IPv6 counts only on a host without IPv4.
fn only_candidate(mut addresses: Vec<IpAddr>) -> Result<IpAddr> {
    addresses.retain(|address| is_reachable(*address));
    if addresses.iter().any(IpAddr::is_ipv4) {
        addresses.retain(IpAddr::is_ipv4);
    }
    match addresses[..] {
        [only] => Ok(only),
        [] => bail!("this host has no address that others can reach: configure one"),
        _ => bail!("this host has several addresses: give --address one of {addresses:?}"),
    }
}

fn is_reachable(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_link_local || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

/// Connecting a UDP socket chooses a route, and sends nothing.
fn source_towards(server: &SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect(server).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// The port must be free, unless an earlier run has started its unit.
pub fn port(listen: SocketAddr, unit: &str) -> Result<()> {
    let Err(error) = check_listen(&Endpoint::Tls(listen)) else { return Ok(()) };
    let state = Command::new("systemctl").args(["is-active", unit]).output();
    if state.is_ok_and(|state| state.status.success() || state.stdout.starts_with(b"activating")) {
        return Ok(());
    }
    ensure!(
        !matches!(error, wire::net::NetError::AddressInUse { .. }),
        "{unit} needs {listen}, which is in use: stop the program that `ss -ltnp sport = {}` shows",
        listen.port()
    );
    Err(error.into())
}

/// Whether a server answers. A host may join while others are down, so those only get a warning.
pub fn servers(problems: &mut Problems, servers: &[SocketAddr]) -> bool {
    let failure = |server: &SocketAddr| {
        let error = TcpStream::connect_timeout(server, CONNECT_WITHIN).err()?;
        Some(format!("cannot reach {server} ({error}): start that server, or open its port in the firewall"))
    };
    let failures: Vec<String> = servers.iter().filter_map(failure).collect();
    if failures.len() == servers.len() {
        problems.0.extend(failures);
        return false;
    }
    failures.iter().for_each(|failure| eprintln!("brickyard: warning: {failure}"));
    true
}

/// `offset_ms` is how far this host's clock is ahead of the cluster's.
pub fn clock(offset_ms: i64) -> Result<()> {
    let offset = Duration::from_millis(offset_ms.unsigned_abs());
    ensure!(
        offset <= MAX_CLOCK_STEP,
        "this host's clock is {} s {} the cluster's: set the wrong one, as with `timedatectl set-ntp true`",
        offset.as_secs(),
        if offset_ms < 0 { "behind" } else { "ahead of" }
    );
    Ok(())
}

/// The absolute path as `/etc/fstab` and the units can hold it, with the links of its existing part resolved.
pub fn real_path(path: &Path) -> Result<PathBuf> {
    let absolute = std::path::absolute(path).with_context(|| format!("cannot use {path:?}"))?;
    let resolve = |there: &Path| Some(there.canonicalize().ok()?.join(absolute.strip_prefix(there).ok()?));
    let real: PathBuf = absolute.ancestors().find_map(resolve).unwrap_or_default().components().collect();
    let is_text = real.to_str().is_some_and(|text| !text.contains(char::is_control));
    ensure!(is_text, "{real:?} is no plain text: give a path in UTF-8, without control characters");
    ensure!(!real.components().any(|part| part == Component::ParentDir), "give {path:?} without `..`");
    Ok(real)
}

pub fn are_nested(one: &Path, other: &Path) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

/// The mount point must be new, empty, or that of an earlier run.
pub fn mount_point(dir: &Path) -> Result<()> {
    let real = real_path(dir)?;
    let shown = dir.display();
    for own in [disk::ROOT, "/etc/brickyard", "/var/lib/brickyard", "/var/log/brickyard"] {
        let is_apart = !are_nested(&real, &real_path(Path::new(own))?);
        ensure!(is_apart, "the mount point {shown} overlaps {own}: give --mount another directory");
    }
    let line = fstab::all()?.into_iter().find(|line| line.target == real || line.target == dir);
    ensure!(
        line.as_ref().is_none_or(fstab::Line::is_ours),
        "/etc/fstab has a line for {shown}: remove it, or give --mount another directory"
    );
    if let Some(mount) = files::mounts::read()?.into_iter().rfind(|mount| mount.path == real) {
        // An interrupted `join` can leave the mount through which it checks the users.
        ensure!(
            mount.is_brickyard() && (line.is_some() || Path::new(super::present::TOKEN_FILE).exists()),
            "{} is mounted on {shown}: unmount it, or give --mount another directory",
            mount.source.display()
        );
        return Ok(());
    }
    // A boot can mount the cluster at any moment, so the directory of an earlier run is not listed.
    if line.is_some() {
        return Ok(());
    }
    dirs::ensure_directory(&real)?;
    if let Some(entry) = dirs::foreign_entry(&real, &[])? {
        bail!("the mount point {shown} holds {entry:?}: empty it, or give --mount another directory");
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn all_problems_are_reported_at_once() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = listener.local_addr().unwrap();
        let mut problems = Problems::default();
        assert!(servers(&mut problems, &[taken]));
        problems.note(clock(-60_000));
        problems.note(mount_point(&dir.path().join("new/mnt")));
        problems.note(name_is_free("n1", &["n10".to_owned()]));
        problems.note(own_name("n1.example.org"));
        assert_eq!(problems.0, [""; 0]);

        let failures = [
            (clock(-3_600_000), "3600 s behind"),
            (clock(61_000), "61 s ahead of"),
            (port(taken, "brickyard-no-such-unit"), "in use"),
            (own_name("LocalHost.localdomain").map(drop), "hostnamectl"),
            (own_name("(none)").map(drop), "hostnamectl"),
            (name_is_free("N1.a.org", &["n1".to_owned()]), "already has a host n1"),
            (mount_point(dir.path()), "holds \"file\""),
            (mount_point(&dir.path().join("file")), "not a directory"),
            (mount_point(&dir.path().join("a\nb")), "control characters"),
            (mount_point(&dir.path().join("new/../file")), "without `..`"),
            (mount_point(Path::new("/srv")), "overlaps"),
            (mount_point(Path::new("/srv/brickyard/mnt")), "overlaps"),
        ];
        let wanted = failures.map(|(result, words)| {
            problems.note(result);
            words
        });
        for (line, words) in problems.0.iter().zip(wanted) {
            assert!(line.contains(words), "{line}");
        }
        assert!(problems.finish().unwrap_err().to_string().contains(&format!("{} problems", wanted.len())));
    }

    #[test]
    fn the_address_is_one_that_others_can_reach() {
        let parse = |list: &str| list.split(' ').map(|text| text.parse().unwrap()).collect::<Vec<IpAddr>>();
        let unusable = "127.0.1.1 ::1 ::ffff:127.0.0.1 0.0.0.0 169.254.3.4 fe80::1 224.0.0.1";
        for given in parse(unusable) {
            assert!(
                address(Some(given), None, &[]).unwrap_err().to_string().contains("cannot reach"),
                "{given}"
            );
        }
        assert!(
            address(Some(parse("203.0.113.9")[0]), None, &[]).unwrap_err().to_string().contains("no address")
        );
        assert!(only_candidate(parse(unusable)).is_err());
        assert_eq!(only_candidate(parse("127.0.0.1 fd00::1 10.0.0.1")).unwrap().to_string(), "10.0.0.1");
        assert_eq!(only_candidate(parse("127.0.0.1 fe80::1 fd00::1")).unwrap().to_string(), "fd00::1");
        let error = only_candidate(parse("10.0.0.1 10.1.0.1")).unwrap_err().to_string();
        assert!(error.contains("10.0.0.1, 10.1.0.1"), "{error}");
    }
}
