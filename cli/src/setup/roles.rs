//! Checks a host, and chooses its roles.
//!
//! The host's own checks come before it presents a token. The cluster's checks come before any step.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use wire::map::BrickInfo;
use wire::meta::{ClusterReply, ClusterRequest, ClusterStatus, SessionStatus, Timestamp};
use wire::version::Added;

use super::checks::{self, Problems};
use super::disk::{self, Disk, Wanted};
use super::host::Options;
use super::invitation::Invitation;
use super::plan::{NAMESPACE_SERVERS, NewBrick, Plan, TokenSource};
use super::present::{ADMIN_CREDENTIAL, CLIENT_CREDENTIAL, Present};
use super::{fstab, units};
use crate::connect::address::NAMESPACE_PORT;
use crate::connect::connection::{self, Admin};

/// The port of the brick server of `disk1`. Further disks get the following ones.
const FIRST_BRICK_PORT: u16 = 7100;
const TURN_POLL_PERIOD: Duration = Duration::from_millis(500);
pub const NEEDS_TOKEN: &str =
    "give a token: `brickyard token host` on a host with a namespace server makes one";

/// How the host gets into its cluster.
pub struct Origin {
    /// Whether it creates the cluster.
    pub is_first: bool,
    pub invitation: Option<Invitation>,
}

/// Runs the checks. Unless this is a dry run, it then takes the host's use of the token, if a step needs that.
pub fn choose(options: &Options, present: Present, Origin { is_first, invitation }: Origin) -> Result<Plan> {
    // A credential goes on naming servers that have left.
    let mut servers = invitation.as_ref().map_or(&present.servers, |given| &given.servers).clone();
    let mut problems = Problems::default();
    checks::system(&mut problems);
    problems.note(checks::host_name());
    let mount = problems.note(mount_point(options, &present)).unwrap_or(units::DEFAULT_MOUNT.to_owned());
    let cluster = present.cluster.or(invitation.as_ref().map(|given| given.token.cluster));
    let wanted =
        Wanted { paths: &options.disks, may_format: options.format, cluster, mount: Path::new(&mount) };
    let disks = disk::inspect(&wanted, &mut problems);
    // Without an address, the checks end with that problem.
    let found = problems.note(address(options, &present, &servers));
    let address = found.unwrap_or(IpAddr::from([0; 4]));
    let bricks = with_ports(disks, address, &present)?;

    let own = present.namespace.as_ref().map_or(SocketAddr::new(address, NAMESPACE_PORT), |own| own.listen);
    let is_namespace_server = is_first || present.has_namespace_credential;
    let can_administer = is_first || (present.namespace.is_some() && Path::new(ADMIN_CREDENTIAL).exists());
    let has_disk = !bricks.is_empty() || !present.bricks.is_empty();
    let is_candidate =
        has_disk && !is_namespace_server && invitation.as_ref().is_some_and(|given| given.may_administer);
    let has_role =
        |servers: &[SocketAddr]| is_namespace_server || (is_candidate && servers.len() < NAMESPACE_SERVERS);
    let needs_token = !bricks.iter().all(NewBrick::exists)
        || !Path::new(CLIENT_CREDENTIAL).exists()
        || (is_candidate && has_role(&servers));
    let token = match (needs_token, can_administer) {
        (false, _) => TokenSource::Unneeded,
        (true, true) => TokenSource::Own,
        (true, false) => TokenSource::Given(invitation.context(NEEDS_TOKEN)?),
    };
    if found.is_some() {
        if has_role(&servers) {
            problems.note(checks::port(own, units::NAMESPACE));
        }
        for brick in &bricks {
            problems.note(checks::port(brick.listen, &units::brick(&brick.disk.name)));
        }
    }
    if !is_first {
        checks::servers(&mut problems, &servers);
    }
    problems.finish()?;
    warn_of_unmounted_disks(&bricks)?;

    if let TokenSource::Given(invitation) = &token
        && !options.dry_run
    {
        let runtime = connection::runtime()?;
        let (admin, status) = runtime.block_on(admit(invitation, address, &present))?;
        if let Some(usual) = usual_mount(&status.sessions, &mount).filter(|_| present.mount.is_none()) {
            ensure!(
                options.mount.is_none(),
                "the other hosts mount the cluster on {usual}: leave out --mount"
            );
            let options = Options { mount: Some(usual.into()), ..options.clone() };
            return choose(&options, present, Origin { is_first, invitation: Some(invitation.clone()) });
        }
        if is_candidate {
            runtime.block_on(await_turn(&admin))?;
        }
        servers = runtime.block_on(admin.voters())?;
    }
    let namespace = has_role(&servers).then_some(own);
    servers.extend(namespace.filter(|own| !servers.contains(own)));
    Ok(Plan { present, is_first, address, namespace, servers, bricks, mount, token })
}

/// Takes the host's use of the token, and compares its clock and name with the cluster's.
async fn admit(
    invitation: &Invitation,
    address: IpAddr,
    present: &Present,
) -> Result<(Admin, ClusterStatus)> {
    let admin = invitation.connect().await?;
    let asked = Timestamp::now();
    match admin.cluster(ClusterRequest::Clock(Added(None))).await? {
        ClusterReply::Clock(Added(reading)) => checks::clock(reading.offset_ms(asked, Timestamp::now()))?,
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
    let status = admin.status().await?;
    if present.cluster.is_none() {
        let is_elsewhere =
            |brick: &&BrickInfo| brick.endpoint.address().is_none_or(|there| there.ip() != address);
        let servers = status.map.bricks.values().filter(is_elsewhere).map(|brick| brick.host.clone());
        let clients =
            status.sessions.iter().filter(|session| session.is_alive).map(|session| session.host.clone());
        checks::name_is_free(&checks::host_name()?, &servers.chain(clients).collect::<Vec<_>>())?;
    }
    Ok((admin, status))
}

/// The most frequent mount point in the cluster, unless some host has `own`. Jobs and homes need the same on all hosts.
fn usual_mount<'a>(sessions: &'a [SessionStatus], own: &str) -> Option<&'a str> {
    let live = sessions.iter().filter(|session| session.is_alive && session.mount.starts_with('/'));
    let mounts: Vec<&str> = live.map(|session| &*session.mount).collect();
    let count = |mount: &&str| mounts.iter().filter(|other| *other == mount).count();
    mounts.iter().copied().max_by_key(count).filter(|_| !mounts.contains(&own))
}

/// Names the disks of earlier runs that are not mounted, and that this run does not mount.
fn warn_of_unmounted_disks(bricks: &[NewBrick]) -> Result<()> {
    let mounts = files::mounts::read()?;
    for line in fstab::ours()?.iter().filter(|line| line.kind != "brickyard") {
        let mut dirs =
            mounts.iter().map(|mount| &mount.path).chain(bricks.iter().map(|brick| &brick.disk.dir));
        if !dirs.any(|dir| *dir == line.target) {
            let dir = line.target.display();
            eprintln!(
                "brickyard: warning: the disk {dir} is not mounted, so its brick is down: run `mount {dir}`"
            );
        }
    }
    Ok(())
}

/// Waits until no other host is about to become a namespace server, or until the cluster has enough of them.
async fn await_turn(admin: &Admin) -> Result<()> {
    while admin.voters().await?.len() < NAMESPACE_SERVERS {
        match admin.cluster(ClusterRequest::TakeTurn(Added(()))).await? {
            ClusterReply::Done => break,
            ClusterReply::ServerRejected(_) => tokio::time::sleep(TURN_POLL_PERIOD).await,
            other => bail!("unexpected reply from the namespace: {other:?}"),
        }
    }
    Ok(())
}

/// That of an earlier run, or else that of `--mount`.
fn mount_point(options: &Options, present: &Present) -> Result<String> {
    let earlier = present.mount.as_ref().map(|line| line.target.as_path());
    let dir =
        checks::real_path(options.mount.as_deref().or(earlier).unwrap_or(Path::new(units::DEFAULT_MOUNT)))?;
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

/// That of an earlier run, or else that of `--address`, or the obvious one.
fn address(options: &Options, present: &Present, servers: &[SocketAddr]) -> Result<IpAddr> {
    let earlier = present.listen().map(|listen| listen.ip());
    if let Some((earlier, given)) = earlier.zip(options.address) {
        ensure!(earlier == given, "this host's servers have the address {earlier}: leave out --address");
    }
    checks::address(earlier.or(options.address), servers)
}

/// A disk keeps its port. A new `diskN` gets the Nth, or the next that no other brick of this host has.
fn with_ports(disks: Vec<Disk>, address: IpAddr, present: &Present) -> Result<Vec<NewBrick>> {
    let mut taken: BTreeSet<u16> = present.bricks.iter().map(|brick| brick.listen.port()).collect();
    let mut bricks = Vec::new();
    for disk in disks {
        let number = disk.name.strip_prefix("disk").and_then(|number| number.parse::<u8>().ok()).unwrap_or(1);
        let first = FIRST_BRICK_PORT + u16::from(number.saturating_sub(1));
        let free = (first..=u16::MAX).find(|port| !taken.contains(port)).context("no port is left")?;
        let earlier = present.bricks.iter().find(|brick| brick.name == disk.name);
        let listen = earlier.map_or(SocketAddr::new(address, free), |brick| brick.listen);
        taken.insert(listen.port());
        bricks.push(NewBrick { disk, listen });
    }
    Ok(bricks)
}
