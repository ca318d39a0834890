//! The command line of `mount.brickyard`, as `mount(8)` passes it.
//!
//! 1. An unknown option is rejected by name. Options for `mount(8)` itself, and generic options without an effect here,
//!    are accepted (`options_are_parsed_or_rejected`).

use std::net::SocketAddr;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};

use fs_client::SessionClass;

use crate::connect::address::{addresses, host_name, listen_address};
use crate::connect::joining::TokenText;

/// The name of the mount helper.
pub const PROGRAM: &str = "mount.brickyard";
/// The names under which `mount(8)` looks for it: for the types `brickyard` and `fuse.brickyard`.
pub const NAMES: [&str; 2] = [PROGRAM, "mount.fuse.brickyard"];
/// The name under which `umount(8)` looks for its helper.
pub const UMOUNT_PROGRAM: &str = "umount.fuse.brickyard";

/// The help text.
pub const USAGE: &str = "usage: mount.brickyard ADDR[,ADDR...]:/[DIR] MNT [-f] [-o OPTION,...]
  DIR               mount only this directory of the filesystem [default: the root]
  -f                stay in the foreground; as an option of mount(8), check the arguments and mount nothing
  -N NAMESPACE      mount in the mount namespace of this process ID or file
  -o tokenfile=FILE file with the join token, needed only for the first mount
  -o token=TOKEN    the join token itself; other users can see it in the process list while mount(8) runs, so
                    prefer the environment variable BRICKYARD_TOKEN
  -o cred=FILE      the mount's credential; created with the token if it does not exist
                    [default: /var/lib/brickyard/client-CLUSTER.cred]
  -o ro             read-only; also: rw, noatime, nodiratime, noexec, sync, nosymfollow, allow_other, noallow_other
  -o suid,dev       honour set-ID bits and file capabilities, and device files. Root on any other client can then
                    place them for this host [default: nosuid,nodev]
  -o dirsync        make each create, rename and unlink durable before it returns, so that it survives a crash of
                    this host without fsync; they take several times as long. Implied by sync. Use it for NFS
                    exports and mail servers [default: nodirsync]
  -o remount        change the options of an existing mount; only ro, rw, noatime, nodiratime, nosuid, nodev,
                    noexec, sync and nosymfollow can change
  -o log=FILE       log file of a background mount [default: /var/log/brickyard/MNT.log]
  -o loglevel=LEVEL error, warn, info, debug, trace or a filter [default: info]
  -o wait=SECONDS   how long to wait for the namespace and for serving bricks [default: 60]
  -o class=CLASS    how soon this mount's locks expire when the host fails or is partitioned: standard (12 s),
                    or ha (5 s) for services that another host takes over [default: standard]
  -o streams=N      bypass the page cache for up to N files of 64 MiB or more that one program has open read-only.
                    This saves CPU time for a single sequential read. Data that is read twice may be fetched twice,
                    and io_uring and aio see an append by another host only after a stat [default: 0]
  -o bufferdirect   let an O_DIRECT write return when the mount has buffered it, as other writes do. A crash of this
                    host can then lose it unless fsync has followed [default: nobufferdirect]
  -o stalereads     without a quorum of namespace servers, become read-only and return data that may be old, instead
                    of waiting. That includes a server's own host when it is partitioned [default: nostalereads]
  -o bindroot       let the kernel cache the ACL of the mount's root, which saves users a request for each absolute
                    path. The mount table then shows a bind mount. It needs root [default: nobindroot]
  -o threads=N      the most threads that read the kernel's requests, from 1 to 1024 [default: one per core]
  -o metrics=ADDR   serve metrics for Prometheus
  -o host=NAME      name of this host [default: the host name]";

/// The environment variable for a token. Unlike the command line, it is hidden from other users.
pub const TOKEN_VARIABLE: &str = "BRICKYARD_TOKEN";

/// The hidden flag with which a mount starts its successor.
pub const TAKE_OVER: &str = "--take-over";

/// The largest `-o wait`: a day.
const MAX_WAIT: Duration = Duration::from_secs(86_400);
/// The end of a usage error.
const HELP: &str = "see \"mount.brickyard --help\"";

/// Options that are meant for `mount(8)`, fstab or systemd.
const FOR_OTHERS: [&str; 10] =
    ["defaults", "auto", "noauto", "user", "nouser", "users", "group", "owner", "nofail", "exec"];
const FOR_OTHERS_PREFIX: [&str; 3] = ["x-", "X-", "comment="];

/// Generic options that have no effect here: reads set no access times, and there are no mandatory locks or inode
/// versions. ACLs, extended attributes and permission checks are always on. Accepting them lets an fstab line from
/// another filesystem work unchanged.
const WITHOUT_EFFECT: [&str; 13] = [
    "acl",
    "user_xattr",
    "default_permissions",
    "norelatime",
    "nostrictatime",
    "lazytime",
    "nolazytime",
    "iversion",
    "noiversion",
    "mand",
    "nomand",
    "silent",
    "loud",
];

/// Options that the mount table shows for a FUSE mount, and that `mount -o remount` passes back.
const IN_MOUNT_TABLE: [&str; 3] = ["user_id", "group_id", "max_read"];

/// Options that change what programs see, and that a remount leaves as they are. It accepts them, because `mount(8)` adds
/// those of fstab.
const NOT_REMOUNTED: [&str; 5] = ["bufferdirect", "class", "dirsync", "stalereads", "streams"];

/// The parsed command line.
#[derive(Debug, Clone)]
pub struct MountArgs {
    /// The source argument, as it was given.
    pub source: String,
    /// The names or addresses of the namespace servers, as they were given.
    pub servers: String,
    /// The resolved addresses of the namespace servers.
    pub namespaces: Vec<SocketAddr>,
    /// The directory of the filesystem that is mounted.
    pub root: PathBuf,
    /// The mount point.
    pub mountpoint: PathBuf,
    /// Stay in the foreground.
    pub foreground: bool,
    /// The file of the mount namespace to mount in, if it is not this process's.
    pub mount_namespace: Option<PathBuf>,
    /// Whether `_netdev` was given.
    pub netdev: bool,
    /// SELinux options, as they were given.
    pub contexts: Vec<String>,
    /// The options that a remount cannot apply, as they were given.
    pub ignored: Vec<String>,
    /// Whether this is the background process, whose parent waits for the ready line.
    pub background: bool,
    /// Whether this process is to take the mount over from the one that has started it.
    pub take_over: bool,
    /// See [`USAGE`].
    pub token: Option<TokenText>,
    /// See [`USAGE`].
    pub credential: Option<PathBuf>,
    /// See [`USAGE`].
    pub read_only: bool,
    /// See [`USAGE`].
    pub no_atime: bool,
    /// See [`USAGE`].
    pub no_dir_atime: bool,
    /// See [`USAGE`].
    pub remount: bool,
    /// See [`USAGE`].
    pub no_suid: bool,
    /// See [`USAGE`].
    pub no_dev: bool,
    /// See [`USAGE`].
    pub no_exec: bool,
    /// See [`USAGE`].
    pub sync: bool,
    /// See [`USAGE`].
    pub dir_sync: bool,
    /// See [`USAGE`].
    pub no_symlink_follow: bool,
    /// See [`USAGE`].
    pub allow_other: bool,
    /// See [`USAGE`].
    pub log: Option<PathBuf>,
    /// See [`USAGE`].
    pub log_level: String,
    /// See [`USAGE`].
    pub wait: Duration,
    /// See [`USAGE`].
    pub class: SessionClass,
    /// See [`USAGE`].
    pub streams: u16,
    /// See [`USAGE`].
    pub buffer_direct: bool,
    /// See [`USAGE`].
    pub stale_reads: bool,
    /// See [`USAGE`].
    pub bind_root: bool,
    /// See [`USAGE`].
    pub threads: Option<usize>,
    /// See [`USAGE`].
    pub metrics: Option<SocketAddr>,
    /// See [`USAGE`].
    pub host: Option<String>,
}

impl MountArgs {
    /// Parses a command line, without the program's name.
    ///
    /// # Errors
    /// An argument or option is invalid.
    pub fn parse(args: &[String]) -> Result<MountArgs> {
        let mut plain = Vec::new();
        let mut options = Vec::new();
        let (mut foreground, mut background, mut sloppy) = (false, false, false);
        let (mut mount_namespace, mut take_over) = (None, false);
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            match arg.as_str() {
                "-o" | "--options" => {
                    options
                        .push(args.next().with_context(|| format!("{arg} needs a list of options"))?.clone());
                }
                "--background" => background = true,
                TAKE_OVER => take_over = true,
                // There is one type only.
                "-t" => {
                    args.next().context("-t needs a type")?;
                }
                "-N" => {
                    let named = args.next().context("-N needs a process ID or a namespace file")?;
                    let of_process = |pid: u32| format!("/proc/{pid}/ns/mnt");
                    mount_namespace = Some(named.parse().map_or_else(|_| named.clone(), of_process).into());
                }
                text if text.starts_with("--") => bail!("unknown option {text}; {HELP}"),
                text if text.starts_with("-o") => options.push(text[2..].to_owned()),
                text if text.starts_with('-') && text.len() > 1 => {
                    for letter in text.chars().skip(1) {
                        match letter {
                            'f' => foreground = true,
                            's' => sloppy = true,
                            // -n (no /etc/mtab), -v (verbose) and -w (read-write) need no action.
                            'n' | 'v' | 'w' => {}
                            'r' => options.push("ro".to_owned()),
                            _ => bail!("unknown option -{letter}; {HELP}"),
                        }
                    }
                }
                text => plain.push(text.to_owned()),
            }
        }
        let [source, mountpoint] = plain.as_slice() else {
            bail!("give a source and a mount point, as in mount.brickyard ADDR[,ADDR...]:/[DIR] MNT; {HELP}");
        };
        let (servers, root) = source_parts(source)?;
        let mut parsed = MountArgs {
            source: source.clone(),
            servers: servers.to_owned(),
            namespaces: addresses(servers)?,
            mount_namespace,
            netdev: false,
            contexts: Vec::new(),
            ignored: Vec::new(),
            root,
            mountpoint: absolute(mountpoint)?,
            foreground,
            background,
            take_over,
            token: None,
            credential: None,
            read_only: false,
            no_atime: false,
            no_dir_atime: false,
            remount: false,
            no_suid: true,
            no_dev: true,
            no_exec: false,
            sync: false,
            dir_sync: false,
            no_symlink_follow: false,
            allow_other: true,
            log: None,
            log_level: "info".to_owned(),
            wait: Duration::from_secs(60),
            class: SessionClass::Standard,
            streams: 0,
            buffer_direct: false,
            stale_reads: false,
            bind_root: false,
            threads: None,
            metrics: None,
            host: None,
        };
        let options = || options.iter().flat_map(|list| split(list)).filter(|option| !option.is_empty());
        let is_remount = options().any(|option| option == "remount");
        for option in options() {
            let name = option.split_once('=').map_or(option, |(name, _)| name);
            if !parsed.take(option)? && !sloppy {
                if is_remount && IN_MOUNT_TABLE.contains(&name) {
                    continue;
                }
                ensure!(!parsed.take(name)?, "mount option {name} takes no value");
                bail!("unknown mount option {name:?}; {HELP}");
            }
            if is_remount && NOT_REMOUNTED.contains(&name.trim_start_matches("no")) {
                parsed.ignored.push(option.to_owned());
            }
        }
        Ok(parsed)
    }

    /// Applies one option. Returns whether it is known.
    fn take(&mut self, option: &str) -> Result<bool> {
        let (name, value) =
            option.split_once('=').map_or((option, None), |(name, value)| (name, Some(value)));
        let some =
            || value.filter(|v| !v.is_empty()).with_context(|| format!("mount option {name} needs a value"));
        match name {
            "token" => {
                let text = match some()?.strip_prefix('@') {
                    Some(file) => format!("@{}", absolute(file)?.display()),
                    None => some()?.to_owned(),
                };
                self.token = Some(text.parse()?);
            }
            "tokenfile" => self.token = Some(format!("@{}", absolute(some()?)?.display()).parse()?),
            "cred" => self.credential = Some(absolute(some()?)?),
            "log" => self.log = Some(absolute(some()?)?),
            "loglevel" => self.log_level = some()?.to_owned(),
            "host" => {
                let host = host_name(some()?);
                self.host = Some(host.map_err(|why| anyhow!("mount option host: {why}"))?);
            }
            "wait" => {
                let seconds = some()?.parse().ok().filter(|seconds| *seconds <= MAX_WAIT.as_secs());
                let seconds = seconds.with_context(|| {
                    format!("mount option wait needs a number of seconds, {} at most", MAX_WAIT.as_secs())
                })?;
                self.wait = Duration::from_secs(seconds);
            }
            "class" => {
                self.class = match some()? {
                    "standard" => SessionClass::Standard,
                    "ha" => SessionClass::Ha,
                    other => bail!("mount option class is standard or ha, not {other:?}"),
                };
            }
            "streams" => {
                self.streams = some()?
                    .parse()
                    .ok()
                    .context("mount option streams needs a number of files, 0 for none")?;
            }
            "threads" => {
                let threads = some()?.parse().ok().filter(|threads| (1..=1024).contains(threads));
                self.threads = Some(threads.context("mount option threads needs a number from 1 to 1024")?);
            }
            "metrics" => {
                let address = listen_address(some()?);
                self.metrics = Some(address.map_err(|why| anyhow!("mount option metrics: {why}"))?);
            }
            "context" | "fscontext" | "defcontext" | "rootcontext" => {
                self.contexts.push(format!("{name}={}", some()?))
            }
            _ if FOR_OTHERS_PREFIX.iter().any(|prefix| option.starts_with(prefix)) => {}
            _ if value.is_some() => return Ok(false),
            "_netdev" => self.netdev = true,
            "ro" => self.read_only = true,
            "rw" => self.read_only = false,
            "noatime" => self.no_atime = true,
            "atime" | "relatime" | "strictatime" => self.no_atime = false,
            "nodiratime" => self.no_dir_atime = true,
            "diratime" => self.no_dir_atime = false,
            "remount" => self.remount = true,
            "nosuid" => self.no_suid = true,
            "suid" => self.no_suid = false,
            "nodev" => self.no_dev = true,
            "dev" => self.no_dev = false,
            "noexec" => self.no_exec = true,
            "sync" => self.sync = true,
            "async" => self.sync = false,
            "dirsync" => self.dir_sync = true,
            "nodirsync" => self.dir_sync = false,
            "bufferdirect" => self.buffer_direct = true,
            "nobufferdirect" => self.buffer_direct = false,
            "stalereads" => self.stale_reads = true,
            "nostalereads" => self.stale_reads = false,
            "bindroot" => self.bind_root = true,
            "nobindroot" => self.bind_root = false,
            "nosymfollow" => self.no_symlink_follow = true,
            "symfollow" => self.no_symlink_follow = false,
            "allow_other" => self.allow_other = true,
            "noallow_other" => self.allow_other = false,
            _ => return Ok(FOR_OTHERS.contains(&name) || WITHOUT_EFFECT.contains(&name)),
        }
        Ok(true)
    }
}

/// The options of a list. A comma between double quotes belongs to its option.
fn split(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    list.split(move |char| {
        is_quoted ^= char == '"';
        char == ',' && !is_quoted
    })
}

/// Splits an inline token off the command line. `None` if there is no such token.
pub fn without_token(args: &[String]) -> Option<(Vec<String>, String)> {
    let mut token = None;
    let mut take = |list: &str| {
        let mut left = Vec::new();
        for option in split(list) {
            match option.strip_prefix("token=").filter(|value| !value.is_empty() && !value.starts_with('@')) {
                Some(value) => token = Some(value.to_owned()),
                None => left.push(option),
            }
        }
        left.join(",")
    };
    let mut is_list = false;
    let mut left = Vec::with_capacity(args.len());
    for arg in args {
        match arg.strip_prefix("-o") {
            _ if is_list => left.push(take(arg)),
            // A bare `-o` would take the next argument as its list.
            Some(list) if !list.is_empty() => {
                left.extend(Some(take(list)).filter(|list| !list.is_empty()).map(|list| format!("-o{list}")));
            }
            _ => left.push(arg.clone()),
        }
        is_list = !is_list && (arg == "-o" || arg == "--options");
    }
    token.map(|token| (left, token))
}

/// Makes a path absolute, because the background process changes its working directory.
fn absolute(path: &str) -> Result<PathBuf> {
    std::path::absolute(path).with_context(|| format!("cannot make the path {path} absolute"))
}

/// The addresses and the directory in `ADDR[,ADDR...]:/[DIR]`.
fn source_parts(source: &str) -> Result<(&str, PathBuf)> {
    let Some((list, path)) = source.split_once(":/") else {
        bail!("{source:?} is not ADDR[,ADDR...]:/[DIR] (addresses of the namespace, a colon, a path)");
    };
    let path = Path::new("/").join(path);
    if path.components().any(|part| part == Component::ParentDir) {
        bail!(
            "{source:?} has a .. in its path: name the directory by its path from the root of the filesystem"
        );
    }
    Ok((list, path))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<MountArgs> {
        MountArgs::parse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn relative_paths_are_made_absolute() {
        let here = std::env::current_dir().unwrap();
        let parsed = parse("10.0.0.1:/ mnt -o cred=a/c,log=l").unwrap();
        assert_eq!(parsed.mountpoint, here.join("mnt"));
        assert_eq!(parsed.credential, Some(here.join("a/c")));
        assert_eq!(parsed.log, Some(here.join("l")));
        let token = parse("10.0.0.1:/ mnt -o token=@no-such-file").unwrap().token.unwrap();
        let error = token.read().unwrap_err().to_string();
        assert!(error.contains(&here.join("no-such-file").display().to_string()), "{error}");
    }

    #[test]
    fn tokens_do_not_stay_on_the_command_line() {
        let without = |line: &str| {
            let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
            without_token(&args).map(|(left, token)| (left.join(" "), token))
        };
        let taken = |line: &str, token: &str| Some((line.to_owned(), token.to_owned()));
        assert_eq!(without("a:/ /m -o ro,token=by1-7,cred=/c -f"), taken("a:/ /m -o ro,cred=/c -f", "by1-7"));
        assert_eq!(without("a:/ /m -oro,token=by1-7"), taken("a:/ /m -oro", "by1-7"));
        assert_eq!(without("a:/ /m -o token=by1-7"), taken("a:/ /m -o ", "by1-7"));
        assert_eq!(without("a:/ /m --options token=1,token=2"), taken("a:/ /m --options ", "2"));
        assert_eq!(without("a:/ /m -o -o -o token=1"), taken("a:/ /m -o -o -o ", "1"));
        for line in ["a:/ /m -o ro", "a:/ /m -o token=@/file", "a:/ token=1", "a:/ /m -o tokenfile=/f", "-o"]
        {
            assert_eq!(without(line), None, "{line}");
        }
        assert_eq!(without("a:/ -otoken=1 /m"), taken("a:/ /m", "1"));
        let token = parse("10.0.0.1:/ /mnt -o tokenfile=/no-such-file").unwrap().token.unwrap();
        assert!(token.read().unwrap_err().to_string().contains("/no-such-file"));
    }

    /// Covers the forms in which mount(8), fstab and users write options.
    #[test]
    fn options_are_parsed_or_rejected() {
        let parsed = parse(
            "10.0.0.1,10.0.0.2:71:/ /mnt -n -o rw,noatime,_netdev,x-systemd.automount,cred=/c -o log=/l",
        )
        .unwrap();
        assert_eq!(parsed.namespaces.len(), 2);
        assert_eq!(parsed.namespaces[1].port(), 71);
        assert_eq!(parsed.credential, Some("/c".into()));
        assert_eq!(parsed.log, Some("/l".into()));
        assert!(parsed.no_atime && !parsed.read_only && !parsed.foreground && parsed.allow_other);
        assert_eq!(parsed.class, SessionClass::Standard);
        assert_eq!(parse("10.0.0.1:/ /mnt -o ro,class=ha").unwrap().class, SessionClass::Ha);
        let parsed = parse("10.0.0.1:/ /mnt -fo ro,nosuid,nodev,noexec,wait=5,noallow_other");
        assert!(parsed.is_err(), "-o inside a group of letters takes no value");
        let parsed =
            parse("10.0.0.1:/ /mnt -f -oro,nosuid,nodev,noexec,wait=5,noallow_other,defaults").unwrap();
        assert!(parsed.read_only && parsed.no_suid && parsed.no_dev && parsed.no_exec && !parsed.allow_other);
        assert!(parsed.foreground);
        assert_eq!(parsed.wait, Duration::from_secs(5));
        assert_eq!(parsed.root, Path::new("/"));
        assert_eq!(parse("10.0.0.1:/home/ann /mnt").unwrap().root, Path::new("/home/ann"));
        assert!(parse("10.0.0.1:/ /mnt -s -o frobnicate").is_ok(), "sloppy");
        let parsed =
            parse("10.0.0.1:/ /mnt -o rw,nodiratime,user_id=0,default_permissions,allow_other,remount")
                .unwrap();
        assert!(parsed.remount && parsed.no_dir_atime && !parsed.no_atime);
        let parsed = parse("10.0.0.1:/ /mnt -o remount,ro,nobufferdirect,class=ha").unwrap();
        assert_eq!(parsed.ignored, ["nobufferdirect", "class=ha"]);
        for option in WITHOUT_EFFECT {
            assert!(parse(&format!("10.0.0.1:/ /mnt -o {option}")).is_ok(), "{option}");
        }
        let parsed = parse("10.0.0.1:/ /mnt -o noatime,strictatime,sync,dirsync,nosymfollow").unwrap();
        assert!(parsed.sync && parsed.dir_sync && parsed.no_symlink_follow && !parsed.no_atime);
        for (options, dir_sync) in
            [("rw", false), ("nodirsync", false), ("dirsync,nodirsync", false), ("dirsync", true)]
        {
            let parsed = parse(&format!("10.0.0.1:/ /mnt -o {options}")).unwrap();
            assert_eq!(parsed.dir_sync, dir_sync, "{options}");
        }
        let parsed = parse("10.0.0.1:/ /mnt -o bufferdirect,threads=40").unwrap();
        assert_eq!((parsed.buffer_direct, parsed.threads), (true, Some(40)));
        assert!(!parse("10.0.0.1:/ /mnt -o bufferdirect,nobufferdirect").unwrap().buffer_direct);
        for (options, is_bound) in [("rw", false), ("bindroot", true), ("bindroot,nobindroot", false)] {
            assert_eq!(
                parse(&format!("10.0.0.1:/ /mnt -o {options}")).unwrap().bind_root,
                is_bound,
                "{options}"
            );
        }
        let parsed = parse("10.0.0.1:/ /mnt -o sync,nosymfollow,async,symfollow").unwrap();
        assert!(!parsed.sync && !parsed.no_symlink_follow);
        for (line, word) in [
            ("10.0.0.1:/ /mnt -o frobnicate", "frobnicate"),
            ("10.0.0.1:/ /mnt -o remount,frobnicate", "frobnicate"),
            ("10.0.0.1:/ /mnt -o user_id=0", "user_id"),
            ("10.0.0.1:/ /mnt -o ro=1", "ro"),
            ("10.0.0.1:/ /mnt -o token", "token"),
            ("10.0.0.1:/ /mnt -o wait=soon", "wait"),
            ("10.0.0.1:/ /mnt -o wait=18446744073709551615", "86400 at most"),
            ("10.0.0.1:/ /mnt -o streams=off", "0 for none"),
            ("10.0.0.1:/ /mnt -o threads=0", "from 1 to 1024"),
            ("10.0.0.1:/ /mnt -o bufferdirect=1", "bufferdirect takes no value"),
            ("10.0.0.1:/ /mnt -o class=fast", "standard or ha"),
            ("10.0.0.1:/ /mnt -o class", "class"),
            ("10.0.0.1:/ /mnt -o metrics=127.0.0.1", "127.0.0.1:7000"),
            ("10.0.0.1:/ /mnt -x", "-x"),
            ("10.0.0.1:/ /mnt --nonsense", "--nonsense"),
            ("10.0.0.1:/ /mnt -o", "-o"),
            ("10.0.0.1:/", "--help"),
            ("10.0.0.1 /mnt", "10.0.0.1"),
            (":/ /mnt", "address"),
            ("10.0.0.1,,10.0.0.2:/ /mnt", "between two commas"),
            ("10.0.0.1:/a/../.. /mnt", ".."),
            ("10.0.0.1:/ /mnt -o host=a\tb", "host"),
        ] {
            let error = format!("{:#}", parse(line).unwrap_err());
            assert!(error.contains(word), "{line}: {error}");
            assert_eq!(error.lines().count(), 1, "{line}: {error}");
        }
        // The error omits the option's value, which may be a secret.
        let error = parse("10.0.0.1:/ /mnt -o tokn=by1-77").unwrap_err().to_string();
        assert!(!error.contains("by1"), "{error}");
    }

    #[test]
    fn set_id_programs_and_devices_need_their_options() {
        for (options, forbidden) in [
            ("defaults", (true, true)),
            ("remount,ro", (true, true)),
            ("suid", (false, true)),
            ("nosuid,nodev,dev", (true, false)),
            ("suid,dev,nosuid", (true, false)),
        ] {
            let parsed = parse(&format!("10.0.0.1:/ /mnt -o {options}")).unwrap();
            assert_eq!((parsed.no_suid, parsed.no_dev), forbidden, "{options}");
        }
    }

    #[test]
    fn contexts_keep_their_commas() {
        let parsed = parse(r#"10.0.0.1:/ /mnt -o context="u:r:t:s0:c1,c2",ro,rootcontext=u:r:t:s0"#).unwrap();
        assert_eq!(parsed.contexts, [r#"context="u:r:t:s0:c1,c2""#, "rootcontext=u:r:t:s0"]);
        assert!(parsed.read_only);
    }

    #[test]
    fn every_released_option_is_accepted() {
        for option in include_str!("../../../tests/released/mount-options.txt").lines() {
            let args: Vec<String> =
                format!("127.0.0.1:/ /mnt {option}").split(' ').map(str::to_owned).collect();
            assert!(MountArgs::parse(&args).is_ok(), "{option}: {:?}", MountArgs::parse(&args));
        }
    }
}
