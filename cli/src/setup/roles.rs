//! Checks a host, and chooses its roles.
//!
//! The host's own checks come before it presents a token. The cluster's checks come before any step.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use files::names::short_name;
use wire::map::BrickInfo;
use wire::meta::{ClusterReply, ClusterRequest, ClusterStatus, ServerInfo, SessionStatus, Timestamp};
use wire::version::Added;

use super::bricks::Bricks;
use super::checks::{self, Problems};
use super::disk::{self, Disk, Wanted};
use super::host::Options;
use super::identity::Identity;
use super::invitation::Invitation;
use super::plan::{NAMESPACE_SERVERS, Plan, TokenSource};
use super::present::{self, CLIENT_CREDENTIAL, Present};
use super::{standing, units};
use crate::connect::address::NAMESPACE_PORT;
use crate::connect::connection::{self, Admin};
use crate::connect::quorum;
use crate::dirs::DEFAULT_MOUNT;

const POLL_PERIOD: Duration = Duration::from_millis(500);
/// The longest wait for the namespace to notice that a brick of this host is dead.
const DEATH_WAIT_LIMIT: Duration = Duration::from_secs(30);
pub const NEEDS_TOKEN: &str =
    "give a token: `brickyard token host` on a host with a namespace server makes one";

/// How the host gets into its cluster.
pub struct Origin {
    /// Whether it creates the cluster.
    pub is_first: bool,
    pub invitation: Option<Invitation>,
    /// The namespace servers that the command line and the token name.
    pub servers: Vec<SocketAddr>,
}

impl Origin {
    /// Whether the host becomes a namespace server if the cluster has room for one.
    fn is_candidate(&self, present: &Present, bricks: &Bricks) -> bool {
        let may_administer = self.invitation.as_ref().is_some_and(|given| given.may_administer);
        may_administer && bricks.served().next().is_some() && !present.has_namespace_credential
    }
}

/// What has passed the host's own checks.
struct Checked {
    mount: String,
    disks: Vec<Disk>,
    address: IpAddr,
}

fn check_host(
    options: &Options,
    present: &Present,
    origin: &Origin,
    namespace_disk: Option<&Disk>,
) -> Result<Checked> {
    let mut problems = Problems::default();
    checks::system(&mut problems);
    problems.note(checks::host_name());
    let mount = problems.note(mount_point(options, present)).unwrap_or(DEFAULT_MOUNT.to_owned());
    let cluster = present.cluster.or(origin.invitation.as_ref().map(|given| given.token.cluster));
    let wanted =
        Wanted { paths: &options.disks, formatting: options.formatting, cluster, mount: Path::new(&mount) };
    let disks = disk::inspect(&wanted, &mut problems);
    let is_twice = namespace_disk.is_some_and(|own| disks.iter().any(|disk| disk.source == own.source));
    problems.require(!is_twice, "--namespace-disk is also given with --disk: give each disk once");
    let servers = [origin.servers.clone(), present.servers()].concat();
    let address = problems.note(checks::address(options.address, Some(present), &servers));
    if let Some(address) = address {
        let bricks = Bricks::plan(&disks, present, address, None)?;
        let has_room = origin.servers.len() < NAMESPACE_SERVERS;
        if origin.is_first
            || present.has_namespace_credential
            || has_room && origin.is_candidate(present, &bricks)
        {
            problems.note(checks::port(own_server(present, address), units::NAMESPACE));
        }
        for brick in &bricks.all {
            problems.note(checks::port(brick.server.listen, &units::brick(&brick.name)));
        }
    }
    if !origin.is_first && present.cluster.is_none() {
        // A token names the former server of a host that was installed again.
        let others =
            Vec::from_iter(origin.servers.iter().copied().filter(|server| Some(server.ip()) != address));
        checks::servers(&mut problems, &others);
    }
    problems.finish()?;
    Ok(Checked { mount, disks, address: address.context("this host has no address")? })
}

fn own_server(present: &Present, address: IpAddr) -> SocketAddr {
    SocketAddr::new(address, present.namespace.as_ref().map_or(NAMESPACE_PORT, |own| own.listen.port()))
}

/// Runs the checks. Unless this is a dry run, it then takes the host's use of the token, if a step needs that.
pub fn choose(
    options: &Options,
    present: Present,
    origin: &Origin,
    namespace_disk: Option<Disk>,
) -> Result<Plan> {
    let Checked { mount, disks, address } = check_host(options, &present, origin, namespace_disk.as_ref())?;
    let (present, mut status) = standing::recover(options, present, origin, address)?;
    let plan_bricks =
        |status: &Option<ClusterStatus>| Bricks::plan(&disks, &present, address, status.as_ref());
    let mut bricks = plan_bricks(&status)?;
    let is_candidate = origin.is_candidate(&present, &bricks);
    let is_server = origin.is_first && present.cluster.is_none() || present.has_namespace_credential;
    let mut servers = status.as_ref().map(|status| quorum::voters(&status.servers)).unwrap_or_else(|| {
        if origin.servers.is_empty() { present.servers() } else { origin.servers.clone() }
    });
    let needs_token = bricks.needs_token()
        || !Path::new(CLIENT_CREDENTIAL).exists()
        || is_candidate
            && (servers.len() < NAMESPACE_SERVERS || servers.iter().any(|server| server.ip() == address));
    let token = match (needs_token, is_server && (origin.is_first || present.namespace.is_some())) {
        (false, _) => TokenSource::Unneeded,
        (true, true) => TokenSource::Own,
        (true, false) => TokenSource::Given(origin.invitation.clone().context(NEEDS_TOKEN)?),
    };

    let runtime = connection::runtime()?;
    let admin = match &token {
        TokenSource::Given(invitation) if !options.dry_run => Some(runtime.block_on(admit(invitation))?),
        _ => None,
    };
    let ask = || match &admin {
        Some(admin) => runtime.block_on(admin.status()).map(Some),
        None => standing::ask(&present, &servers, false),
    };
    if admin.is_some() {
        status = ask()?;
        bricks = plan_bricks(&status)?;
    }
    if let Some(status) = &status {
        let mut amended = options.clone();
        amended.disks.extend(disk::content::find(&bricks.missing(&present, address, status))?);
        if let Some(usual) = usual_mount(&status.sessions, &mount).filter(|_| present.mount.is_none()) {
            ensure!(
                options.mount.is_none(),
                "the other hosts mount the cluster on {usual}: leave out --mount"
            );
            amended.mount = Some(usual.into());
        }
        if amended.disks != options.disks || amended.mount != options.mount {
            return choose(&amended, present, origin, namespace_disk);
        }
    }
    // The map shows a brick as alive for some seconds after its disk has gone.
    let start = Instant::now();
    let is_dying = |bricks: &Bricks, status: &ClusterStatus| {
        bricks.missing(&present, address, status).iter().any(|brick| brick.alive)
    };
    while bricks.has_new()
        && start.elapsed() < DEATH_WAIT_LIMIT
        && status.as_ref().is_some_and(|status| is_dying(&bricks, status))
    {
        std::thread::sleep(POLL_PERIOD);
        status = ask()?;
        bricks = plan_bricks(&status)?;
    }

    let own = own_server(&present, address);
    let mut former_server = None;
    if let Some(status) = &status {
        let mut addresses = bricks.former_addresses(status);
        addresses.push(address);
        check_name(&present, status, &addresses, ask)?;
        let is_former = |server: &&ServerInfo| {
            server
                .endpoint
                .address()
                .is_some_and(|at| at == own || server.down.is_some() && addresses.contains(&at.ip()))
        };
        let former = status.servers.iter().find(is_former).filter(|_| present.namespace.is_none());
        former_server = former.and_then(|server| server.endpoint.address());
    }
    if let Some(admin) = &admin {
        if is_candidate {
            runtime.block_on(await_turn(admin))?;
        }
        servers = runtime.block_on(admin.voters())?;
    }
    let has_room = servers.len() < NAMESPACE_SERVERS || former_server.is_some();
    let namespace = (is_server || is_candidate && has_room).then_some(own);
    if let Some(former) = former_server.filter(|_| namespace.is_none() && origin.invitation.is_none()) {
        bail!("this host has lost the files of its namespace server at {former}; {NEEDS_TOKEN}");
    }
    ensure!(
        namespace.is_some() || namespace_disk.is_none(),
        "this host gets no namespace server: leave out --namespace-disk"
    );
    let former_server = former_server.filter(|_| namespace.is_some());
    // The membership has a moved server's new address only after a moment.
    let is_outdated =
        |server: &SocketAddr| namespace.is_some() && *server != own && Some(server.ip()) == present.address();
    servers.retain(|server| Some(*server) != former_server && !is_outdated(server));
    servers.extend(namespace.filter(|own| !servers.contains(own)));
    let host = Identity::at(address)?;
    let is_first = origin.is_first && is_server;
    Ok(Plan {
        present,
        is_first,
        host,
        namespace,
        namespace_disk,
        former_server,
        servers,
        bricks,
        mount,
        token,
    })
}

/// Takes the host's use of the token, and compares its clock with the cluster's.
async fn admit(invitation: &Invitation) -> Result<Admin> {
    let admin = invitation.connect().await?;
    let asked = Timestamp::now();
    match admin.cluster(ClusterRequest::Clock(Added(None))).await? {
        ClusterReply::Clock(Added(reading)) => checks::clock(reading.offset_ms(asked, Timestamp::now()))?,
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
    Ok(admin)
}

/// Fails if this host's name is new, and another host has it. `addresses` are those that this host has, or had.
fn check_name(
    present: &Present,
    status: &ClusterStatus,
    addresses: &[IpAddr],
    ask: impl Fn() -> Result<Option<ClusterStatus>>,
) -> Result<()> {
    let name = checks::host_name()?;
    if present.cluster.is_none() || present.former_name().is_some() {
        let is_elsewhere =
            |brick: &&BrickInfo| brick.endpoint.address().is_none_or(|at| !addresses.contains(&at.ip()));
        let servers = status.map.bricks.values().filter(is_elsewhere).map(|brick| brick.host.clone());
        checks::name_is_free(&name, &Vec::from_iter(servers))?;
    }
    // The session of this host's former system ends by itself. That of another host gets another heartbeat.
    let rival = |status: &ClusterStatus| {
        let named = status
            .sessions
            .iter()
            .filter(|session| session.is_alive && short_name(&session.host) == short_name(&name));
        named.min_by_key(|session| session.heartbeat_age_ms).cloned()
    };
    let mut last = rival(status).filter(|_| present.cluster.is_none());
    while let Some(before) = last {
        std::thread::sleep(POLL_PERIOD);
        last = ask()?.as_ref().and_then(rival);
        let expected_ms = before.heartbeat_age_ms + POLL_PERIOD.as_millis() as u64 / 2;
        if last.as_ref().is_some_and(|now| now.heartbeat_age_ms < expected_ms) {
            checks::name_is_free(&name, &[before.host])?;
        }
    }
    Ok(())
}

/// The most frequent mount point in the cluster, unless some host has `own`. Jobs and homes need the same on all hosts.
fn usual_mount<'a>(sessions: &'a [SessionStatus], own: &str) -> Option<&'a str> {
    let live = sessions.iter().filter(|session| session.is_alive && session.mount.starts_with('/'));
    let mounts: Vec<&str> = live.map(|session| &*session.mount).collect();
    let count = |mount: &&str| mounts.iter().filter(|other| *other == mount).count();
    mounts.iter().copied().max_by_key(count).filter(|_| !mounts.contains(&own))
}

/// Waits until no other host is about to become a namespace server, or until the cluster has enough of them.
async fn await_turn(admin: &Admin) -> Result<()> {
    while admin.voters().await?.len() < NAMESPACE_SERVERS {
        match admin.cluster(ClusterRequest::TakeTurn(Added(()))).await? {
            ClusterReply::Done => break,
            ClusterReply::ServerRejected(_) => tokio::time::sleep(POLL_PERIOD).await,
            other => bail!("unexpected reply from the namespace: {other:?}"),
        }
    }
    Ok(())
}

/// That of an earlier run, or else that of `--mount`.
fn mount_point(options: &Options, present: &Present) -> Result<String> {
    let earlier = present.mount.as_ref().map(|line| line.target.as_path());
    // A look at a mount that has lost its servers would wait for them.
    if let Some(earlier) =
        earlier.filter(|earlier| options.mount.as_deref().is_none_or(|given| given == *earlier))
        && present::is_mounted(earlier)?
    {
        return Ok(earlier.display().to_string());
    }
    let dir = checks::real_path(options.mount.as_deref().or(earlier).unwrap_or(Path::new(DEFAULT_MOUNT)))?;
    if let Some(earlier) = earlier {
        ensure!(earlier == dir, "this host mounts the cluster on {}: leave out --mount", earlier.display());
    }
    checks::mount_point(&dir)?;
    let text = dir.display().to_string();
    // It becomes a part of the units, where other characters have a meaning.
    let is_plain = text.chars().all(|char| char.is_ascii_alphanumeric() || "/._-".contains(char));
    ensure!(is_plain, "--mount {text}: give a path of letters, digits and . _ -");
    Ok(text)
}
