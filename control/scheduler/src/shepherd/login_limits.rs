//! The resource limits of a login: `/etc/security/limits.conf` and `limits.d`, over fixed defaults.
//!
//! The files are read as Debian's `pam_limits` reads them (`jobs_get_the_limits_of_pam`). A PAM session would need the library,
//! and a service file on each host. The items that are no resource limits, such as `maxlogins`, are ignored.

use std::io::ErrorKind;
use std::path::Path;

use files::{At, Result, disk, users};
use rustix::process::Resource;

use crate::spool::User;

pub(super) const UNLIMITED: u64 = u64::MAX;
const DIRECTORY: &str = "/etc/security";
const KIB: u64 = 1024;

/// The items of the files, each with its resource and its unit.
const ITEMS: [(&str, Resource, u64); 15] = [
    ("cpu", Resource::Cpu, 60),
    ("fsize", Resource::Fsize, KIB),
    ("data", Resource::Data, KIB),
    ("stack", Resource::Stack, KIB),
    ("core", Resource::Core, KIB),
    ("rss", Resource::Rss, KIB),
    ("nproc", Resource::Nproc, 1),
    ("nofile", Resource::Nofile, 1),
    ("memlock", Resource::Memlock, KIB),
    ("as", Resource::As, KIB),
    ("locks", Resource::Locks, 1),
    ("sigpending", Resource::Sigpending, 1),
    ("msgqueue", Resource::Msgqueue, 1),
    ("nice", Resource::Nice, 1),
    ("rtprio", Resource::Rtprio, 1),
];

/// One resource limit, in the kernel's unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Limit {
    pub resource: Resource,
    pub soft: u64,
    pub hard: u64,
}

/// How closely a line names a user. A line overrides an earlier one unless that is closer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Closeness {
    Everybody,
    Group,
    User,
}

fn sysctl(name: &str) -> Option<u64> {
    std::fs::read_to_string(Path::new("/proc/sys").join(name)).ok()?.trim().parse().ok()
}

/// The highest limit of descriptors that the kernel takes.
pub(super) fn descriptors_max() -> u64 {
    sysctl("fs/nr_open").unwrap_or(1 << 20)
}

/// The kernel's own defaults, except that MPI over RDMA needs locked memory and many descriptors.
fn defaults() -> Vec<Limit> {
    let processes = sysctl("kernel/threads-max").map_or(UNLIMITED, |threads| threads / 2);
    let limit = |resource| {
        let (soft, hard) = match resource {
            Resource::Stack => (8 << 20, UNLIMITED),
            Resource::Core => (0, UNLIMITED),
            Resource::Nofile => (65_536, 524_288),
            Resource::Nproc | Resource::Sigpending => (processes, processes),
            Resource::Msgqueue => (819_200, 819_200),
            Resource::Nice | Resource::Rtprio => (0, 0),
            _ => (UNLIMITED, UNLIMITED),
        };
        Limit { resource, soft, hard }
    };
    ITEMS.iter().map(|(_, resource, _)| *resource).chain([Resource::Rttime]).map(limit).collect()
}

/// The limits that a user has on this host.
pub(super) fn read(user: &User) -> Result<Vec<Limit>> {
    let dir = Path::new(DIRECTORY);
    let mut paths = disk::optional(disk::paths(&dir.join("limits.d")))?.unwrap_or_default();
    paths.retain(|path| {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        name.ends_with(b".conf") && !name.starts_with(b".")
    });
    paths.sort_unstable();
    let mut text = String::new();
    for path in [dir.join("limits.conf")].iter().chain(&paths) {
        match std::fs::read(path) {
            // An agent that is not root has got its own limits from that file.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {}
            bytes => text.extend([&*String::from_utf8_lossy(&bytes.at("read", path)?), "\n"]),
        }
    }
    Ok(parse(&text, user))
}

/// A line with a mistake is skipped, as at a login.
fn parse(text: &str, user: &User) -> Vec<Limit> {
    let mut limits = defaults();
    let mut sources = [[Closeness::Everybody; 2]; ITEMS.len()];
    for line in text.lines() {
        let words: Vec<&str> = line.split('#').next().unwrap_or_default().split_whitespace().collect();
        let (domain, kind, item, value) = match words[..] {
            [domain, kind, item, value, ..] => (domain, kind.to_ascii_lowercase(), item, value),
            [domain, "-"] if closeness(domain, user) > Some(Closeness::Everybody) => return defaults(),
            _ => continue,
        };
        let Some(at) = ITEMS.iter().position(|(name, ..)| name.eq_ignore_ascii_case(item)) else { continue };
        let Some((source, value)) = closeness(domain, user).zip(amount(ITEMS[at], value)) else { continue };
        let (limit, [of_soft, of_hard]) = (&mut limits[at], &mut sources[at]);
        if matches!(kind.as_str(), "soft" | "-") {
            // The hard half of a line for both is dropped with the soft one.
            if *of_soft > source {
                continue;
            }
            (limit.soft, *of_soft) = (value, source);
        }
        if matches!(kind.as_str(), "hard" | "-") && *of_hard <= source {
            (limit.hard, *of_hard) = (value, source);
        }
    }
    limits
}

/// `None` if the domain does not cover the user. Groups and `*` do not cover root.
fn closeness(domain: &str, user: &User) -> Option<Closeness> {
    if domain == user.name {
        return Some(Closeness::User);
    }
    let Some(group) = domain.strip_prefix('@') else {
        return match domain {
            "*" => (user.uid != 0).then_some(Closeness::Everybody),
            _ => is_in_range(domain, user.uid)?.then_some(Closeness::User),
        };
    };
    let has = |gid| users::is_in_group(&user.name, user.gid, gid);
    let is_member = match group.split_once(':') {
        None => has(users::number_of_group(group)?),
        Some(("", gid)) => has(gid.parse().ok()?),
        // A range counts only the primary group.
        Some(_) => is_in_range(group, user.gid)?,
    };
    (is_member && user.uid != 0).then_some(Closeness::Group)
}

/// Reads `MIN:MAX`, `MIN:` or `:ID`.
fn is_in_range(range: &str, id: u32) -> Option<bool> {
    Some(match range.split_once(':')? {
        ("", only) => only.parse::<u32>().ok()? == id,
        (least, "") => least.parse::<u32>().ok()? <= id,
        (least, most) => (least.parse().ok()?..=most.parse().ok()?).contains(&id),
    })
}

fn amount((_, resource, unit): (&str, Resource, u64), value: &str) -> Option<u64> {
    if resource == Resource::Nice {
        return u64::try_from(20 - value.parse::<i64>().ok()?.clamp(-20, 19)).ok();
    }
    if ["-1", "-", "unlimited", "infinity"].iter().any(|word| word.eq_ignore_ascii_case(value)) {
        return Some(UNLIMITED);
    }
    // Whatever follows the digits is ignored.
    let digits =
        value.split(|char: char| !char.is_ascii_digit()).next().filter(|digits| !digits.is_empty())?;
    Some(digits.parse().unwrap_or(UNLIMITED).saturating_mul(unit))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shepherd::environment;

    #[test]
    fn lines_replace_the_defaults_for_rdma() {
        let memlock = |text: &str, uid| {
            let limits = parse(text, &User { uid, ..environment::tests::work().person });
            limits
                .iter()
                .find(|limit| limit.resource == Resource::Memlock)
                .map(|limit| (limit.soft, limit.hard))
        };
        let unlimited = Some((UNLIMITED, UNLIMITED));
        assert_eq!(memlock("", 1000), unlimited);
        assert_eq!(memlock("* - memlock 64", 1000), Some((65_536, 65_536)));
        assert_eq!(memlock("* - memlock 64\nann hard memlock unlimited", 1000), Some((65_536, UNLIMITED)));
        assert_eq!(memlock("* - memlock 64\nann -", 1000), unlimited);
        assert_eq!(memlock("* - memlock 64\n@100: - memlock 64", 0), unlimited);
        assert_eq!(memlock("* - memlock 99999999999999999999999", 1000), unlimited);
    }
}
