//! `brickyard brick`: validates the brick directories, joins the cluster and formats new bricks before serving them.

mod devices;
mod serve;
pub mod worker;

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use cli::admin::losses;
use cli::admin::pools::{self, DiskClass};
use cli::connect::address::{addresses, ensure_local, reachable};
use cli::connect::connection::Admin;
use cli::connect::joining;
use cli::dirs;
use cli::dirs::brick_dir::{self, BrickDir, Scan, Server};
use cli::launch::brick::Options;
use cli::println;
use cli::process::lifecycle::{self, StopSignals};
use cli::term::errors;
use store::dir;
use tokio::time::Instant;
use wire::id::{BrickId, CallSeq, ClusterId, MapEpoch, StoreId};
use wire::join::Replaced;
use wire::meta::{
    BrickRejection, ClusterReply, ClusterRequest, MetaCall, MetaProtocol, MetaRequest, NewBrick, PoolChange,
};
use wire::net::{CallError, Credential, Endpoint, MemoryHub, Net, NetConfig, Role};

use super::exporter::Exporter;
use serve::Prepared;

/// The timeout of the request that verifies a namespace server's cluster.
const PROBE_LIMIT: Duration = Duration::from_secs(3);

/// Serves the bricks until SIGTERM or SIGINT.
///
/// # Errors
/// No brick can be served. Rejected directories are unchanged.
pub fn run(options: Options) -> Result<ExitCode> {
    let scanned = brick_dir::scan(&options.bricks.dirs)?;
    lifecycle::run(async {
        let mut stop = StopSignals::new()?;
        let exporter = Exporter::bind(&options.metrics).await?;
        let prepared = tokio::select! {
            prepared = prepare(&options, scanned) => prepared?,
            () = stop.received() => return Ok(ExitCode::SUCCESS),
        };
        if options.prepare {
            for (brick, dir) in prepared.bricks() {
                println!("brick {brick} is in {}", dir.display());
            }
            return Ok(ExitCode::SUCCESS);
        }
        serve::serve(prepared, exporter, stop).await
    })
}

/// Returns the first value that could be read from a directory, or else the first error.
fn first_good<T>(found: impl Iterator<Item = Result<Option<T>>>) -> Result<Option<T>> {
    let mut wrong = None;
    for one in found {
        match one {
            Ok(Some(good)) => {
                if let Some(wrong) = &wrong {
                    tracing::warn!("{}; using the file of another directory", errors::one_line(wrong));
                }
                return Ok(Some(good));
            }
            Ok(None) => {}
            Err(error) => {
                wrong.get_or_insert(error);
            }
        }
    }
    wrong.map_or(Ok(None), Err)
}

/// Joins the cluster if necessary, and formats the directories that hold no brick.
async fn prepare(options: &Options, scanned: Scan) -> Result<Prepared> {
    let Scan { mut brick_dirs, mut unusable } = scanned;
    let namespaces = options.bricks.join.as_deref().map(addresses).transpose()?;
    if namespaces.is_none() {
        unusable.extend(
            brick_dirs
                .extract_if(.., |brick_dir| brick_dir.brick.is_none())
                .map(|brick_dir| brick_dir.missing()),
        );
    }
    let new = brick_dirs.iter().filter(|brick_dir| brick_dir.brick.is_none()).count();
    // An administrator who adds bricks is present, and can fix an unusable directory first.
    if brick_dirs.is_empty() || !unusable.is_empty() && (new > 0 || options.prepare) {
        return Err(brick_dir::combined_error(unusable));
    }
    let Some(first) = brick_dirs.first() else { bail!("give at least one --dir") };
    let saved = first_good(brick_dirs.iter().map(BrickDir::server))?;
    let host = match (&options.bricks.host, &saved) {
        (Some(host), _) => host.clone(),
        (None, Some(server)) if !has_changed_hands(first, server, options.bricks.listen) => {
            server.host.clone()
        }
        (None, _) => files::names::hostname(),
    };
    let known = first_good(brick_dirs.iter().map(BrickDir::credential))?;
    match (options.bricks.replace, new) {
        (Some(brick), 0) => bail!("{}", no_replacement(brick, &brick_dirs)),
        (Some(brick), 2..) => {
            bail!("--replace {brick}: give exactly one directory that holds no brick, not {new}")
        }
        (None, _) | (Some(_), 1) => {}
    }
    let no_credential = || {
        anyhow!(
            "{} has no credential (no {}): restore it from a backup, or join again with --join, --token and --listen",
            first.dir.display(),
            first.credential_file().display()
        )
    };
    if known.is_none() && namespaces.is_none() {
        return Err(no_credential());
    }
    // Check this before a token or a brick number is used up.
    for brick_dir in brick_dirs.iter().filter(|brick_dir| brick_dir.brick.is_none()) {
        brick_dir.ensure_parent()?;
        dir::ensure_space(&brick_dir.dir)?;
    }
    let listen = match (options.bricks.listen, &saved) {
        (Some(listen), _) => reachable(listen)?,
        (None, Some(server)) => server.listen,
        (None, None) => {
            bail!("give --listen ADDR:PORT: the address at which other hosts reach this one")
        }
    };
    let token = options.bricks.token.read()?;
    if let Some(token) = &token {
        for brick_dir in &brick_dirs {
            brick_dir.check_cluster(token.cluster(), "the join token")?;
        }
    }
    if new > 0 && (token.is_some() || known.is_some()) {
        // The brick to replace may be running on this port. That error is more useful than "port in use".
        ensure_local(listen, !options.prepare && options.bricks.replace.is_none())?;
    }
    let is_new_here = known.is_none();
    let credential = match (known, &namespaces, token) {
        (Some(known), None, _) => known,
        (Some(known), Some(namespaces), _) => {
            known.with_namespaces(namespaces.iter().copied().map(Endpoint::Tls).collect())
        }
        (None, Some(namespaces), Some(token)) => {
            let made = dirs::missing_ancestors(&first.credential_file());
            let obtained = async {
                first.prepare()?;
                let file = first.credential_file();
                let replaces = options.bricks.replace.map(|brick| Replaced {
                    brick: BrickId(brick),
                    lose_data: options.bricks.lose_data.is_some(),
                });
                let request = joining::JoinRequest { role: Role::Brick, host: &host, replaces };
                joining::obtain(&file, namespaces, &token, request, joining::RETRY_LIMIT).await
            };
            obtained.await.inspect_err(|_| dirs::remove_created(&made))?
        }
        (None, Some(_), None) => bail!("give --token: create one with `brickyard token --cred FILE brick`"),
        (None, None, _) => return Err(no_credential()),
    };
    for brick_dir in &brick_dirs {
        brick_dir.check_cluster(credential.identity().cluster, "its server's credential")?;
    }
    let net = Net::new(&credential, MemoryHub::new(), NetConfig::default())?;
    let server = Server { listen, host };
    ensure_accepted(&net, credential.namespaces()).await?;
    ensure!(
        !credential.namespaces().is_empty(),
        "{} has no namespace address: give --join",
        first.credential_file().display()
    );
    let cluster = credential.identity().cluster;
    let mut bricks = Vec::new();
    for mut brick_dir in brick_dirs {
        if brick_dir.brick.is_none() {
            let made = brick_dir.missing_paths();
            brick_dir.save_credential(&credential)?;
            brick_dir.save_server(&server)?;
            let admin = Admin::over(net.clone(), credential.namespaces().to_vec())?;
            let store = brick_dir.pending_store_id()?;
            let number = match options.bricks.replace {
                Some(brick) => {
                    request_replacement(&admin, BrickId(brick), store, options.bricks.lose_data.as_deref())
                        .await
                        .map_err(|error| {
                            dirs::remove_created(&made);
                            match is_new_here {
                                false => error,
                                true => anyhow!("{}", failed_after_join(&error, &brick_dir)),
                            }
                        })?
                }
                None => request_number(&admin, store, &server, &credential).await?,
            };
            // A retry repeats this only while the directory is unformatted.
            if let Some(DiskClass(class @ Some(_))) = options.bricks.disk_class.clone() {
                let set = pools::change(&admin, PoolChange::SetDiskClass { bricks: vec![number], class });
                set.await.with_context(|| format!("cannot give brick {number} its --disk-class"))?;
            }
            format_brick(&mut brick_dir, number, store, cluster).await?;
        }
        match brick_dir::usable(&brick_dir.dir, cluster, &credential) {
            Ok(usable) => bricks.push(usable),
            Err(why) => unusable.push(why),
        }
    }
    if bricks.is_empty() {
        return Err(brick_dir::combined_error(unusable));
    }
    place_indexes(options, &bricks).await?;
    if options.prepare {
        bricks.iter().try_for_each(|brick_dir| save_for_next_start(brick_dir, &server))?;
    }
    Ok(Prepared {
        copy_rate: options.copy_rate,
        scrub_rate: options.scrub_rate,
        read_cache: options.read_cache,
        worker_wanted: Arc::default(),
        remote_reader: fs_client::LayerReader::shared(net.clone(), credential.namespaces().to_vec()),
        net,
        credential,
        server,
        brick_dirs: bricks,
        unusable,
    })
}

/// Whether a disk lies in another machine now, so that its saved failure domain is wrong. A new system alone also changes the
/// machine ID, and a new network alone the address.
fn has_changed_hands(brick_dir: &BrickDir, saved: &Server, listen: Option<SocketAddr>) -> bool {
    listen.is_some_and(|listen| listen.ip() != saved.listen.ip()) && brick_dir.was_in_another_machine()
}

/// Moves the indexes to `--index-dir`. A server only logs a failure, so that one brick does not hold up the others.
async fn place_indexes(options: &Options, bricks: &[BrickDir]) -> Result<()> {
    let Some(to) = &options.bricks.index_dir else { return Ok(()) };
    for brick_dir in bricks {
        let from = brick_dir.dir.clone();
        let to = to.clone();
        let moved = tokio::task::spawn_blocking(move || dir::move_index(&from, Some(to.as_path())));
        match moved.await.context("a thread panicked")?.context("--index-dir") {
            Ok(index) => tracing::info!(index = %index.display(), "the index is in --index-dir"),
            Err(error) if options.prepare => return Err(error),
            Err(error) => tracing::error!("{}", errors::one_line(&error)),
        }
    }
    Ok(())
}

/// Saves the server's address for `brick add`. A running brick would not see the change, so its directory is rejected.
fn save_for_next_start(brick_dir: &BrickDir, server: &Server) -> Result<()> {
    if brick_dir.server()?.as_ref() == Some(server) {
        return Ok(());
    }
    dirs::ensure_unlocked(&brick_dir.dir.join("lock")).with_context(|| {
        format!(
            "--listen {} (host {}) differs from the address of the running brick",
            server.listen, server.host
        )
    })?;
    brick_dir.save_server(server)
}

/// The message for `--replace` when every directory already holds a brick.
fn no_replacement(brick: u32, brick_dirs: &[BrickDir]) -> String {
    let held: Vec<String> = brick_dirs
        .iter()
        .filter_map(|brick_dir| {
            Some(format!("{} is brick {} already", brick_dir.dir.display(), brick_dir.brick?.brick))
        })
        .collect();
    format!(
        "--replace {brick}: {}: the replacement must hold no brick, so give an empty or new directory; without \
         --replace, the existing bricks are served",
        held.join(", ")
    )
}

/// Fails at once if a namespace server rejects this server permanently, or if all belong to another cluster.
async fn ensure_accepted(net: &Net, namespaces: &[Endpoint]) -> Result<()> {
    let call = MetaCall {
        session: None,
        seq: CallSeq(0),
        answered_below: CallSeq(0),
        request: MetaRequest::Cluster(ClusterRequest::GetMap { after: MapEpoch(0), wait_ms: 0 }),
    };
    let mut foreign = Vec::new();
    for namespace in namespaces {
        let deadline = Instant::now() + PROBE_LIMIT;
        match net.request::<MetaProtocol>(namespace, &call, Default::default(), deadline).await {
            Err(CallError::Net(error)) if error.is_other_cluster() => foreign.push(error),
            Err(CallError::Net(error)) if !error.is_transient() => return Err(error.into()),
            _ => {}
        }
    }
    let are_all_foreign = foreign.len() == namespaces.len();
    foreign.pop().filter(|_| are_all_foreign).map_or(Ok(()), |error| Err(error.into()))
}

/// The message for a failure after the token was used.
fn failed_after_join(error: &anyhow::Error, brick_dir: &BrickDir) -> String {
    let file = brick_dir.credential_file();
    format!("{}; the token is used up, and {} replaces it", errors::one_line(error), file.display())
}

/// Formats the directory of a brick that has been assigned its number.
async fn format_brick(
    brick_dir: &mut BrickDir,
    brick: BrickId,
    store: StoreId,
    cluster: ClusterId,
) -> Result<()> {
    let dir = brick_dir.dir.clone();
    let made = tokio::task::spawn_blocking(move || brick_server::format_as(&dir, cluster, brick, store));
    made.await.context("a thread panicked")?.with_context(|| {
        format!(
            "cannot format brick {brick} (fix the cause and repeat the command, or release the number with `brickyard \
             brick remove {brick}`)"
        )
    })?;
    brick_dir.brick = Some(brick_server::identify(&brick_dir.dir)?);
    tracing::info!(%brick, dir = %brick_dir.dir.display(), "formatted a brick");
    Ok(())
}

/// Requests a number for a new brick. A repeated request for the same store gets the same number.
async fn request_number(
    admin: &Admin,
    store: StoreId,
    server: &Server,
    credential: &Credential,
) -> Result<BrickId> {
    let request = ClusterRequest::AddBrick(NewBrick {
        store,
        node: credential.identity().node,
        host: server.host.clone(),
        endpoint: Endpoint::Tls(server.listen),
    });
    match admin.cluster(request).await? {
        ClusterReply::Added(brick) => Ok(brick),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

/// Requests the number of a brick whose disk is lost. The brick must exist and be down. Other bricks must have
/// all its data, except in the pools of `lose_data`. The namespace checks that now, and again when the new disk registers.
async fn request_replacement(
    admin: &Admin,
    brick: BrickId,
    store: StoreId,
    lose_data: Option<&[String]>,
) -> Result<BrickId> {
    let unknown = || anyhow!("--replace {brick}: the cluster has no brick {brick}; see `brickyard status`");
    let map = admin.map().await?;
    let known = map.bricks.get(&brick).ok_or_else(unknown)?;
    ensure!(
        !known.alive,
        "--replace {brick}: brick {brick} is alive on {} at {}: stop it first, or omit --replace to create a new \
         brick",
        known.host,
        known.endpoint
    );
    let accepted = lose_data.map(|names| losses::pools_named(&map, names)).transpose()?;
    // The chains whose loss the request does not accept.
    let ask = async |accepted: Option<Vec<_>>| {
        let lose_data = accepted.is_some();
        let pools = accepted.unwrap_or_default().into();
        match admin.cluster(ClusterRequest::ReplaceBrick { brick, store, lose_data, pools }).await? {
            ClusterReply::Done => Ok(Vec::new()),
            ClusterReply::Rejected(BrickRejection::OnlyCopy(only)) => Ok(only),
            ClusterReply::Rejected(_) => Err(unknown()),
            other => bail!("unexpected reply from the namespace: {other:?}"),
        }
    };
    let only = ask(None).await?;
    let is_refused =
        if accepted.is_some() { !ask(accepted.clone()).await?.is_empty() } else { !only.is_empty() };
    if is_refused {
        bail!(
            "--replace {brick}: {}",
            losses::refusal(&map, brick, &only, accepted.as_deref().unwrap_or_default())
        );
    }
    for consequence in losses::consequences(&map, &only) {
        eprintln!("brickyard: warning: {consequence}");
    }
    Ok(brick)
}

#[cfg(test)]
mod tests {
    use cli::process::lifecycle;

    #[test]
    fn the_units_name_the_exit_code() {
        for unit in [
            include_str!("../../dist/systemd/brickyard-brick@.service"),
            include_str!("../../dist/systemd/brickyard-namespace.service"),
        ] {
            assert!(
                unit.contains(&format!("\nRestartPreventExitStatus={}\n", lifecycle::EXIT_REMOVED)),
                "{unit}"
            );
        }
    }
}
