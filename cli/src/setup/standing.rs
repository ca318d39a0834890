//! Reaches the cluster from a host that has joined before, and clears what is no longer valid there.
//!
//! 1. A namespace server takes its new address before anything is asked, because the cluster may have no quorum without it.
//! 2. A server's files are deleted only on the word of a leader that does not list it.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use wire::id::NodeId;
use wire::meta::{ClusterRequest, ClusterStatus, CredentialRequest};
use wire::net::{Credential, JoinKey, Role, moved_along};
use wire::status::Status;
use wire::version::{Added, HOST_EVENTS};

use super::host::Options;
use super::leave::{files, scheduler};
use super::present::{ADMIN_CREDENTIAL, CLIENT_CREDENTIAL, NAMESPACE_DIR, Present};
use super::roles::{NEEDS_TOKEN, Origin};
use super::step::{self, Step};
use super::{identity, units};
use crate::connect::address::list;
use crate::connect::connection::{self, Admin};
use crate::connect::joining::HOST_KEY;
use crate::connect::quorum;
use crate::dirs::namespace_dir::with_first;

/// The cluster's status, by the first of the host's credentials that is valid. `None` if all are revoked. The servers are
/// sought at `hints` first.
pub fn ask(present: &Present, hints: &[SocketAddr], is_starting: bool) -> Result<Option<ClusterStatus>> {
    for credential in &present.credentials {
        let credential = with_first(credential.clone(), hints);
        let asked = connection::runtime()?.block_on(async {
            let mut admin = Admin::new(&credential, None)?;
            if is_starting {
                admin.wait_through_restarts();
            }
            admin.status().await
        });
        match asked {
            Err(error) if error.downcast_ref() == Some(&Status::Revoked) => {}
            answer => return answer.map(Some),
        }
    }
    Ok(None)
}

/// The holder of a credential file, if there is one.
fn holder(file: &str) -> Result<Option<NodeId>> {
    Ok(Path::new(file)
        .exists()
        .then(|| Credential::load(Path::new(file)))
        .transpose()?
        .map(|own| own.identity().node))
}

/// The holder of the key by which tokens recognise this host, if it has one.
pub fn holder_of_host_key() -> Result<Option<NodeId>> {
    let key =
        Path::new(HOST_KEY).exists().then(|| JoinKey::load_or_create(Path::new(HOST_KEY))).transpose()?;
    Ok(key.map(|key| key.public().node()))
}

/// Stops a clone from using the credentials of its original, and deletes its copies of them.
pub fn separate_clone(present: Present, has_token: bool, is_dry_run: bool) -> Result<Present> {
    let Some(original) = present.original()? else { return Ok(present) };
    let found = format!("this host is a clone of {original}, and has that host's credentials");
    ensure!(
        present.namespace.is_none() && present.bricks.is_empty(),
        "{found} and servers: run `brickyard leave --force` first. If it is that very host, delete {}",
        identity::FILE
    );
    ensure!(has_token, "{found}; {NEEDS_TOKEN}");
    step::announce(&format!("{found}; it gets its own"), is_dry_run);
    let mut steps = scheduler::forced_steps(&present);
    steps.extend(files::set_daemon_dirs_aside());
    steps.push(Step::command(["rm", "-f", HOST_KEY, CLIENT_CREDENTIAL, identity::FILE]));
    step::run(&steps, is_dry_run)?;
    if is_dry_run {
        Ok(Present { host: None, cluster: None, credentials: Vec::new(), ..present })
    } else {
        Present::read()
    }
}

/// Returns what the host has afterwards, and the cluster's status if the host can read that by itself.
pub fn recover(
    options: &Options,
    present: Present,
    origin: &Origin,
    address: IpAddr,
) -> Result<(Present, Option<ClusterStatus>)> {
    if present.cluster.is_none() {
        return Ok((present, None));
    }
    let mut hints = origin.servers.clone();
    let server = present.namespace.as_ref().filter(|server| !server.removed);
    let listen = server.map(|server| SocketAddr::new(address, server.listen.port()));
    let has_moved = listen != server.map(|server| server.listen);
    let is_starting = has_moved || listen.is_some() && !units::is_active(units::NAMESPACE);
    if let Some(listen) = listen.filter(|_| is_starting) {
        step::run(&start_server(listen, has_moved, &hints), options.dry_run)?;
        if options.dry_run {
            return Ok((present, None));
        }
    }
    let former = present.address().unwrap_or(address);
    hints.extend(listen);
    hints.extend(present.servers().into_iter().filter_map(|server| moved_along(server, former, address)));
    let advice = match (former == address, listen) {
        (true, _) => "if the servers have got other addresses, give one with --servers",
        (false, None) => {
            "run `brickyard join` on the servers first, and give one's address here with --servers"
        }
        (false, Some(_)) => {
            "this server has taken its new address, and waits for the others: run `brickyard join --servers ADDR` on \
             them with its address, and then `brickyard join` here"
        }
    };
    let status = ask(&present, &hints, is_starting).context(advice)?;
    let steps = clear_invalid(&present, status.as_ref(), origin, options.dry_run)?;
    step::run(&steps, options.dry_run)?;
    Ok((Present::read()?, status))
}

fn start_server(listen: SocketAddr, has_moved: bool, others: &[SocketAddr]) -> Vec<Step> {
    let mut steps = Vec::new();
    if has_moved {
        let mut words =
            ["brickyard", "namespace", "move", "--dir", NAMESPACE_DIR].map(str::to_owned).to_vec();
        words.extend(["--listen".to_owned(), listen.to_string()]);
        if !others.is_empty() {
            words.extend(["--join".to_owned(), list(others)]);
        }
        steps.extend([units::stop(units::NAMESPACE), Step::command(words)]);
    }
    // It is ready only when it has a quorum.
    steps.push(units::start_in_background(units::NAMESPACE));
    steps
}

/// The steps that delete a removed server and revoked credentials, so that the host gets new ones.
fn clear_invalid(
    present: &Present,
    status: Option<&ClusterStatus>,
    origin: &Origin,
    is_dry_run: bool,
) -> Result<Vec<Step>> {
    let is_revoked = |node: Option<NodeId>| {
        node.is_some_and(|node| status.is_none_or(|status| status.map.revoked.contains(&node)))
    };
    let is_removed = present.namespace.as_ref().zip(status).is_some_and(|(own, status)| {
        let is_listed = status.servers.iter().any(|server| own.number().is_ok_and(|id| id == server.id));
        (own.counted || own.removed) && !is_listed
    });
    let is_shut_out = is_revoked(holder(CLIENT_CREDENTIAL)?);
    let mut steps = Vec::new();
    if is_removed || is_shut_out {
        let found = if is_removed {
            "this host's namespace server was removed"
        } else {
            "this host's credential was revoked"
        };
        let can_administer = present.namespace.is_some() && !is_removed;
        if origin.invitation.is_none() && !can_administer {
            bail!("{found}; {NEEDS_TOKEN}");
        }
        step::announce(found, is_dry_run);
    }
    if is_revoked(holder_of_host_key()?) {
        steps.push(Step::command(["rm", "-f", HOST_KEY]));
    }
    if is_revoked(holder(ADMIN_CREDENTIAL)?) {
        steps.push(Step::command(["rm", "-f", ADMIN_CREDENTIAL]));
    }
    if is_shut_out {
        steps.extend(scheduler::forced_steps(present));
        steps.push(Step::command(["rm", "-f", CLIENT_CREDENTIAL]));
    }
    if is_removed {
        steps.extend([units::NAMESPACE, units::MASTER.unit, units::DASHBOARD.unit].map(units::disable));
        steps.extend(files::delete_server(present));
    }
    Ok(steps)
}

/// Records this host's name for each of its credentials. `host remove` finds them by it.
pub fn label_credentials() -> Result<()> {
    let present = Present::read()?;
    let Some(status) = ask(&present, &[], false)?.filter(|status| status.map.version() >= HOST_EVENTS) else {
        return Ok(());
    };
    let admin =
        Path::new(ADMIN_CREDENTIAL).exists().then(|| connection::credential(Path::new(ADMIN_CREDENTIAL)));
    let is_valid = |own: &Credential| {
        own.identity().role == Role::Namespace || !status.map.revoked.contains(&own.identity().node)
    };
    for credential in present.credentials.into_iter().chain(admin.transpose()?).filter(is_valid) {
        let request =
            ClusterRequest::Credentials(CredentialRequest::SetHost(Added(::files::names::hostname())));
        let credential = with_first(credential, &quorum::voters(&status.servers));
        connection::runtime()?.block_on(async { Admin::new(&credential, None)?.cluster(request).await })?;
    }
    Ok(())
}
