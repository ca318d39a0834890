//! `mount.brickyard`: runs a mount in its own process, in the background once it is ready.
//!
//! The program does not fork. It starts itself again, and reads one line from the child: `ready: ...`, or `failed: `
//! and the reason. `mount(8)` therefore returns when the mount is usable or has failed.
//!
//! 1. `umount` ends the process, and SIGTERM unmounts. Both flush first.
//! 2. A rejected mount leaves no files behind. The log stays only if the child exited without a line (`tests`:
//!    `a_refused_mount_leaves_nothing`).
//! 3. The filesystem is mounted only once a chain is served (`tests`: `a_mount_waits_for_bricks_and_names_them`).
//! 4. A join token is removed from the command line, which all local users can read (`tests`:
//!    `a_token_is_in_no_list_of_processes`).
//! 5. The client ID derives from the credential, the host and the mount point, so it is the same after a restart.
//! 6. The process stays in its caller's process group until it is mounted, because autofs blocks every other group at
//!    the mount point (`tests`: `a_mount_leaves_its_callers_session_once_it_is_mounted`).
//! 7. `mount -a` does not recognise a mount with `bindroot`. Mounting its source there again therefore succeeds, and does
//!    nothing (`tests`: `a_bound_root_is_mounted_upgraded_and_unmounted_like_any_other`).
//! 8. The log names private files, so each mount and each handover closes it to other users (`tests`:
//!    `directories_and_logs_that_were_open_are_closed`).

mod chains;
mod handover;
pub mod keeper;
pub mod parent;
mod program;
pub mod umount;

use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use cli::connect::{address, joining};
use cli::launch::MetricsOptions;
use cli::launch::mount::{MountArgs, TOKEN_VARIABLE, USAGE, without_token};
use cli::process::lifecycle::{self, StopSignals};
use cli::setup::privileges;
use cli::term::errors;
use cli::term::logging::{self, LogFormat, LogOptions};
use cli::{dirs, println};
use fs_client::handover::Origin;
use fs_client::{Client, ClientConfig, Mount, MountConfig, MountProblem};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::time::Instant;
use wire::net::{Credential, Endpoint, MemoryHub, Net, NetConfig, Role};
use wire::status::Status;

use self::handover::Attached;
use super::exporter::{self, Exporter};
use super::renewal;

/// The default directory for the credentials of mounts.
const CREDENTIALS: &str = "/var/lib/brickyard";
/// The default directory for the logs of background mounts.
const LOGS: &str = "/var/log/brickyard";
/// Exists where SELinux is active.
const SELINUX: &str = "/sys/fs/selinux/enforce";

/// The entry point. `args` excludes the program's name.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let args: Vec<String> = match args.into_iter().map(OsString::into_string).collect() {
        Ok(args) => args,
        // A lossy conversion would select a different path.
        Err(arg) => {
            return fail(&anyhow!("{arg:?} is not valid UTF-8, which a mount requires: give another name"));
        }
    };
    if args.is_empty() || args.iter().any(|arg| arg == "--help" || arg == "-h") {
        println!("{USAGE}");
        return if args.is_empty() { ExitCode::FAILURE } else { ExitCode::SUCCESS };
    }
    if let Some((args, token)) = without_token(&args) {
        // All local users can read the command line of a running mount. `exec` returns only if it fails.
        let failed = program::again().args(args).env(TOKEN_VARIABLE, token).exec();
        return fail(&anyhow!(
            "cannot remove the token from the command line: {failed}; give it with -o tokenfile=FILE"
        ));
    }
    let parsed = with_privileges(args).and_then(|args| Ok((with_token(MountArgs::parse(&args)?)?, args)));
    let (options, args) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return fail(&error),
    };
    let background = options.background;
    match run(options, args) {
        Ok(code) => code,
        Err(error) if background => {
            // The parent prints the reason. The log has it in case the parent has exited.
            let why = errors::one_line(&error);
            tracing::error!("{why}");
            let _ = writeln!(std::io::stdout(), "failed: {why}");
            ExitCode::FAILURE
        }
        Err(error) => fail(&error),
    }
}

fn run(options: MountArgs, args: Vec<String>) -> Result<ExitCode> {
    if options.background || options.take_over {
        return run_here(options);
    }
    if options.foreground && is_called_by_mount() {
        // For mount(8), -f means a dry run.
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(path) = &options.mount_namespace {
        let enter = || {
            Ok::<_, std::io::Error>(move_into_link_name_space(
                File::open(path)?.as_fd(),
                Some(LinkNameSpaceType::Mount),
            )?)
        };
        enter().with_context(|| format!("cannot enter the mount namespace {}", path.display()))?;
    }
    if !options.remount {
        cli::process::kernel::check_release()?;
    }
    if options.bind_root && !rustix::process::geteuid().is_root() {
        bail!("only root can mount with bindroot: leave the option out");
    }
    match (options.remount, options.foreground) {
        (true, _) => remount(&options),
        (false, true) => run_here(options),
        (false, false) if options.bind_root && is_mounted(&options)? => Ok(ExitCode::SUCCESS),
        (false, false) => {
            let credential = unused_token(&options);
            let code = run_in_background(&options, args)?;
            if let Some(path) = credential.filter(|_| code == ExitCode::SUCCESS) {
                eprintln!(
                    "brickyard: the token is not used, because {} exists; the mount has that credential's rights",
                    path.display()
                );
            }
            Ok(code)
        }
    }
}

/// Rule 7. Whether a live mount of the same source is at the mount point.
fn is_mounted(options: &MountArgs) -> Result<bool> {
    match Mount::check(&options.mountpoint, &mount_config(options)) {
        Err(fs_client::Error::MountPoint { problem: MountProblem::AlreadyMounted, .. }) => {
            let path = options.mountpoint.canonicalize().context("cannot resolve the mount point")?;
            let top = files::mounts::read()?.into_iter().rfind(|mount| mount.path == path);
            Ok(top.is_some_and(|mount| mount.source == Path::new(&options.source)))
        }
        checked => Ok(checked.map(|()| false)?),
    }
}

/// The existing credential that is used in place of the given token, whose restrictions then do not apply.
fn unused_token(options: &MountArgs) -> Option<PathBuf> {
    // The mount itself reports a token that it cannot read.
    let token = options.token.as_ref()?.read().ok()?;
    Some(options.credential.clone().unwrap_or_else(|| default_credential(&token.cluster().to_string())))
        .filter(|path| path.exists())
}

fn is_called_by_mount() -> bool {
    let parent = std::os::unix::process::parent_id();
    std::fs::read(format!("/proc/{parent}/comm")).is_ok_and(|name| name == b"mount\n")
}

/// Gives back `suid` and `dev`, which `mount(8)` drops. They come first, so that a `nosuid` or `nodev` wins.
fn with_privileges(mut args: Vec<String>) -> Result<Vec<String>> {
    if is_called_by_mount() {
        let parent = std::os::unix::process::parent_id();
        let line =
            std::fs::read(format!("/proc/{parent}/cmdline")).context("cannot read mount's arguments")?;
        let mountpoint = MountArgs::parse(&args)?.mountpoint;
        let dropped = privileges::dropped_by_mount(&String::from_utf8_lossy(&line), &mountpoint)?;
        args.splice(..0, dropped.iter().map(|name| format!("-o{name}")));
    }
    Ok(args)
}

/// Takes the token from the environment if the command line has none.
fn with_token(mut options: MountArgs) -> Result<MountArgs> {
    if options.token.is_none()
        && let Some(token) = std::env::var_os(TOKEN_VARIABLE).filter(|token| !token.is_empty())
    {
        options.token = Some(token.to_string_lossy().parse()?);
    }
    Ok(options)
}

fn fail(error: &anyhow::Error) -> ExitCode {
    errors::report(error);
    // The exit code of mount(8) for a failed mount.
    ExitCode::from(32)
}

/// The kernel's side of the mount options.
fn mount_config(options: &MountArgs) -> MountConfig {
    let defaults = MountConfig::default();
    MountConfig {
        source: options.source.clone(),
        root: options.root.clone(),
        binds_root: options.bind_root,
        read_only: options.read_only,
        no_atime: options.no_atime,
        no_dir_atime: options.no_dir_atime,
        no_suid: options.no_suid,
        no_dev: options.no_dev,
        no_exec: options.no_exec,
        sync: options.sync,
        dir_sync: options.dir_sync,
        no_symlink_follow: options.no_symlink_follow,
        allow_other: options.allow_other,
        // A kernel without SELinux would reject the options. mount(8) drops them too.
        contexts: if Path::new(SELINUX).exists() { options.contexts.clone() } else { Vec::new() },
        allow_non_empty: true,
        threads: options.threads.unwrap_or(defaults.threads),
        ..defaults
    }
}

/// Changes the options of an existing mount.
fn remount(options: &MountArgs) -> Result<ExitCode> {
    Mount::change(&options.mountpoint, &mount_config(options))?;
    if !options.ignored.is_empty() {
        eprintln!(
            "brickyard: a remount does not apply {}; to change that, unmount and mount again",
            options.ignored.join(", ")
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Starts the program again in the background and waits until it is ready.
fn run_in_background(options: &MountArgs, args: Vec<String>) -> Result<ExitCode> {
    // The foreground process reports at once the errors that need no cluster.
    Mount::check(&options.mountpoint, &mount_config(options))?;
    let log = Log::open(options);
    let mut command = program::again();
    command.args(args).arg("--background").stdin(Stdio::null()).stdout(Stdio::piped());
    command.stderr(log.output());
    let mut child = command.spawn().context("cannot start a process in the background")?;
    let output = child.stdout.take().context("the process in the background has no output")?;
    let mut line = String::new();
    BufReader::new(output).read_line(&mut line).context("cannot read from the background process")?;
    if line.starts_with("ready: ") {
        // With `_netdev`, mount(8) makes a record of its own, which has more options. That one fits no bind mount.
        let gets_record = options.netdev && !options.bind_root && is_called_by_mount();
        let needs_record = rustix::process::geteuid().is_root() && !gets_record;
        if needs_record && let Err(error) = umount::register(options) {
            errors::report(&error.context("it is mounted, but `umount` will not wait for the last flush"));
        }
        return Ok(ExitCode::SUCCESS);
    }
    let status = child.wait()?;
    match line.strip_prefix("failed: ") {
        Some(why) => {
            log.discard();
            Err(anyhow!("{}", why.trim_end()))
        }
        None => bail!("the mount ended while starting ({status}); its log is {}", log.name()),
    }
}

/// The log of a mount in the background.
struct Log {
    path: PathBuf,
    /// `None` if the log cannot be written. The mount then runs without one.
    file: Option<File>,
    is_new: bool,
    /// The directories that were created for it.
    made: Vec<PathBuf>,
}

impl Log {
    fn open(options: &MountArgs) -> Log {
        let path = options.log.clone().unwrap_or_else(|| {
            let name = options.mountpoint.to_string_lossy().trim_matches('/').replace('/', "-");
            Path::new(LOGS).join(format!("{name}.log"))
        });
        let (is_new, made) = (!path.exists(), dirs::missing_ancestors(&path));
        let open = || -> std::io::Result<File> {
            if let Some(dir) = path.parent() {
                std::fs::create_dir_all(dir)?;
            }
            File::options().append(true).create(true).mode(0o600).open(&path)
        };
        let file = open().inspect_err(|error| {
            eprintln!("brickyard: no log: cannot write {}: {error}", path.display());
        });
        Log { file: file.ok(), path, is_new, made }
    }

    /// The standard error of the background process.
    fn output(&self) -> Stdio {
        self.file.as_ref().and_then(|file| file.try_clone().ok()).map_or_else(Stdio::null, Stdio::from)
    }

    /// The log's path, for messages.
    fn name(&self) -> String {
        self.file.as_ref().map_or_else(|| "not kept".to_owned(), |_| self.path.display().to_string())
    }

    /// Removes the log and its directories if they were created for a rejected mount. The user has seen the error.
    fn discard(&self) {
        if self.is_new && self.file.is_some() {
            // A leftover log is harmless.
            let _ = std::fs::remove_file(&self.path);
        }
        dirs::remove_created(&self.made);
    }
}

/// Rule 8. The log is the standard error. The default directory also has rotated logs, and those of former mounts.
fn close_log(options: &MountArgs) -> files::Result<()> {
    let log = Path::new("/proc/self/fd/2");
    files::access::restrict(log, 0o600)?;
    if options.log.is_none() && log.is_file() {
        files::access::restrict(Path::new(LOGS), 0o700)?;
    }
    Ok(())
}

/// Mounts and serves until unmounted.
fn run_here(options: MountArgs) -> Result<ExitCode> {
    if options.background {
        std::env::set_current_dir("/").context("cannot leave the directory")?;
    }
    logging::start(&LogOptions { log_format: LogFormat::Text, log: options.log_level.clone() })?;
    if options.background
        && let Err(error) = close_log(&options)
    {
        tracing::warn!(%error, "other users can read the log");
    }
    ha::oom::protect();
    if !options.take_over {
        Mount::check(&options.mountpoint, &mount_config(&options))?;
    }
    lifecycle::run(serve(options))
}

async fn serve(options: MountArgs) -> Result<ExitCode> {
    let mut stop = StopSignals::new()?;
    let (mounted, exporter, mut ready) = if options.take_over {
        let (mounted, exporter, attached) = tokio::task::block_in_place(|| handover::take_over(&options))?;
        (mounted, exporter, Ok(attached))
    } else {
        let exporter = Exporter::bind(&MetricsOptions { metrics: options.metrics }).await?;
        let mounted = tokio::select! {
            mounted = mount(&options) => mounted?,
            () = stop.received() => return Ok(ExitCode::SUCCESS),
        };
        let ready = announce(&options, &mounted.mount, &exporter);
        (mounted, exporter, ready)
    };
    let Mounted { client, mount, net, .. } = &mounted;
    if let Ok(attached) = &mut ready {
        tokio::select! {
            () = handover::serve_requests(&mounted, attached, &mut stop) => {}
            () = exporter.serve("mount", || exporter::mount(client, net)) => {}
        }
    }
    let lost_before = client.metrics().lost_bytes;
    let unmounted = mount.stop().await;
    let closed = client.shutdown().await.context("data was left unwritten when the mount ended");
    let is_all_written = closed.is_ok() && client.metrics().lost_bytes == lost_before;
    let unmounted = match unmounted {
        // The flush was only late, for example over a slow link.
        Err(fs_client::Error::Deadline { .. }) if is_all_written => Ok(()),
        unmounted => unmounted.context("data was left unwritten when it was unmounted"),
    };
    ready.and(unmounted).and(closed)?;
    Ok(ExitCode::SUCCESS)
}

/// Completes the start of a new mount, and tells the caller that it is ready.
fn announce(options: &MountArgs, mount: &Mount, exporter: &Exporter) -> Result<Attached> {
    let keeper = if options.background { detach(mount.path())? } else { None };
    let attached = Attached::first(options, exporter, keeper)?;
    mount.accept_handovers();
    lifecycle::ready(&options.mountpoint.display().to_string())?;
    Ok(attached)
}

/// Leaves the caller's terminal and process group. Returns the pipe to the keeper.
fn detach(mountpoint: &Path) -> Result<Option<OwnedFd>> {
    // This fails only for the leader of a group, which a process just started is not.
    rustix::process::setsid().context("cannot leave the terminal")?;
    rustix::process::geteuid().is_root().then(|| keeper::start(mountpoint)).transpose()
}

struct Mounted {
    client: Client,
    mount: Arc<Mount>,
    net: Net,
    origin: Origin,
}

fn network(credential: &Credential, file: &Path) -> Result<Net> {
    let net = Net::new(credential, MemoryHub::new(), NetConfig::default())?;
    renewal::follow(net.clone(), vec![file.to_owned()])?;
    super::addresses::follow(net.clone(), vec![file.to_owned()])?;
    Ok(net)
}

/// The servers of the source, and those that the credential lists since. A source with none of the credential's addresses may
/// be a restored copy.
fn with_later_servers(mut namespaces: Vec<Endpoint>, credential: &Credential) -> Vec<Endpoint> {
    let (named, later): (Vec<_>, Vec<_>) =
        credential.namespaces().iter().copied().partition(|saved| namespaces.contains(saved));
    if !named.is_empty() {
        namespaces.extend(later);
    }
    namespaces
}

fn client_config(options: &MountArgs, credential: &Credential, host: &str, mountpoint: &str) -> ClientConfig {
    let client = credential.identity().node.for_purpose(&format!("mount of {host}: {mountpoint}"));
    let namespaces =
        with_later_servers(options.namespaces.iter().copied().map(Endpoint::Tls).collect(), credential);
    ClientConfig {
        class: options.class,
        streams: options.streams,
        buffers_direct_writes: options.buffer_direct,
        reads_stale: options.stale_reads,
        host: host.to_owned(),
        mount: mountpoint.to_owned(),
        ..ClientConfig::for_mount(client, namespaces)
    }
}

/// Lets a mount that has lost its servers look at their names and at its credential again.
fn follow_servers(client: &Client, options: &MountArgs, credential: &Path) {
    let servers = options.servers.clone();
    let file = credential.to_owned();
    client.resolve_servers_with(move || {
        let named =
            address::resolve(&servers).into_iter().flat_map(|(found, _)| found).map(Endpoint::Tls).collect();
        match Credential::load(&file) {
            Ok(credential) => with_later_servers(named, &credential),
            Err(_) => named,
        }
    });
}

async fn mount(options: &MountArgs) -> Result<Mounted> {
    // One deadline covers reaching the namespace, joining, and waiting for bricks.
    let until = Instant::now() + options.wait;
    let host = options.host.clone().unwrap_or_else(files::names::hostname);
    let (credential, file) = credential(options, &host).await?;
    let net = network(&credential, &file)?;
    let restrictions = credential.holder().restrictions;
    let mountpoint = options.mountpoint.canonicalize().unwrap_or_else(|_| options.mountpoint.clone());
    let config = client_config(options, &credential, &host, &mountpoint.display().to_string());
    let client = match tokio::time::timeout_at(until, connect(config, &net)).await {
        Ok(connected) => connected
            .with_context(|| format!("cannot open a session with the namespace as {}", file.display()))?,
        Err(_) => {
            let asked: Vec<_> = options.namespaces.iter().map(ToString::to_string).collect();
            let advice = files::advice::START_NAMESPACE;
            bail!(
                "the namespace has not answered for {} s at {}; {advice}",
                options.wait.as_secs(),
                asked.join(", ")
            )
        }
    };
    follow_servers(&client, options, &file);
    let started = async {
        if restrictions.dir.is_some() {
            ensure_inside(&client, &options.root).await?;
        }
        chains::wait(&client, &net, until, options.wait).await?;
        let mut config = mount_config(options);
        config.read_only |= restrictions.read_only;
        Ok(Mount::start(client.clone(), &options.mountpoint, config).await?)
    }
    .await;
    match started {
        Ok(mount) => {
            let origin = Origin { program: program::path(), credential: file };
            Ok(Mounted { client, mount: Arc::new(mount), net, origin })
        }
        Err(error) => {
            if let Err(late) = client.shutdown().await {
                tracing::warn!(error = %late, "could not end the session cleanly");
            }
            Err(error)
        }
    }
}

/// Rejects a directory outside the credential's restriction. Every operation in such a mount would fail.
async fn ensure_inside(client: &Client, root: &Path) -> Result<()> {
    let reached =
        async { client.listxattr(client.resolve(root.as_os_str().as_bytes(), true).await?.ino).await };
    match reached.await {
        Err(fs_client::Error::Refused { status: Status::Denied, .. }) => bail!(
            "the credential is restricted to a directory, and {} is outside it: mount ADDR:/DIR with the directory that \
             `brickyard credential list` shows",
            root.display()
        ),
        // The mount itself explains a directory that does not exist.
        Ok(_) | Err(fs_client::Error::Fs(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Opens a session. It retries after the client's own timeout, because `-o wait` may be longer.
async fn connect(config: ClientConfig, net: &Net) -> Result<Client, fs_client::Error> {
    loop {
        match Client::connect(config.clone(), net.clone()).await {
            Err(late @ fs_client::Error::Deadline { .. }) => {
                tracing::info!("cannot open a session yet: {late}; trying again");
            }
            done => return done,
        }
    }
}

/// Loads the mount's credential, or obtains one with the token. Returns it with its path.
async fn credential(options: &MountArgs, host: &str) -> Result<(Credential, PathBuf)> {
    let token = options.token.as_ref().map(|text| text.read()).transpose()?;
    let path = match (&options.credential, &token) {
        (Some(path), _) => path.clone(),
        (None, Some(token)) => default_credential(&token.cluster().to_string()),
        (None, None) => only_credential()?,
    };
    if path.exists() {
        let advice = "restore it from a backup, or remove it and give -o token=TOKEN (see `brickyard token`)";
        let credential = dirs::with_advice(Credential::load(&path), advice)?;
        let identity = credential.identity();
        if let Some(token) = token.filter(|token| token.cluster() != identity.cluster) {
            bail!(
                "{} is for cluster {}, and the join token for cluster {}",
                path.display(),
                identity.cluster,
                token.cluster()
            );
        }
        if !matches!(identity.role, Role::Client | Role::Admin) {
            bail!(
                "{} is a credential of role {}, and a mount needs one of role client",
                path.display(),
                identity.role
            );
        }
        return Ok((credential, path));
    }
    let Some(token) = token else {
        bail!("{} does not exist: give -o token=TOKEN once (see `brickyard token`)", path.display());
    };
    let made = dirs::missing_ancestors(&path);
    if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
        dirs::create(dir)?;
    }
    let request = joining::JoinRequest { role: Role::Client, host, replaces: None };
    let joined = joining::obtain(&path, &options.namespaces, &token, request, options.wait).await;
    Ok((joined.inspect_err(|_| dirs::remove_created(&made))?, path))
}

fn default_credential(cluster: &str) -> PathBuf {
    Path::new(CREDENTIALS).join(format!("client-{cluster}.cred"))
}

/// The credential in the default directory, if there is exactly one.
fn only_credential() -> Result<PathBuf> {
    let found: Vec<PathBuf> = std::fs::read_dir(CREDENTIALS)
        .map(|entries| entries.flatten().map(|entry| entry.path()).collect())
        .unwrap_or_default();
    let mut clients = found.into_iter().filter(|path| {
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        name.starts_with("client-") && name.ends_with(".cred")
    });
    match (clients.next(), clients.next()) {
        (Some(only), None) => Ok(only),
        (Some(_), Some(_)) => {
            bail!("{CREDENTIALS} has credentials of several clusters: select one with -o cred=FILE")
        }
        _ => bail!(
            "this host has no credential: give -o token=TOKEN or -o cred=FILE (see `brickyard token`); {}",
            files::advice::NO_CLUSTER
        ),
    }
}
