//! `brickyard brick`: validates the brick directories, joins the cluster and formats new bricks before serving them.

mod serve;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use brick_server::store::dir;
use cli::admin::bricks;
use cli::connect::address::{addresses, is_ours, reachable};
use cli::connect::connection::Admin;
use cli::connect::joining;
use cli::dirs;
use cli::dirs::brick_dir::{self, Looked, Place, Server};
use cli::println;
use cli::process::life::{self, Ending};
use cli::roles::brick::Options;
use cli::term::errors;
use tokio::time::Instant;
use wire::id::{BrickId, CallSeq, ClusterId, MapEpoch, StoreId};
use wire::join::Replaced;
use wire::meta::{BrickRefusal, ClusterReply, ClusterRequest, MetaCall, MetaProtocol, MetaRequest, NewBrick};
use wire::net::{CallError, Credential, Endpoint, MemoryHub, Net, NetConfig, Role};

use super::exporter::Exporter;
use serve::Prepared;

/// The timeout of the request that verifies a namespace server's cluster.
const FIRST_LOOK: Duration = Duration::from_secs(3);

/// Serves the bricks until SIGTERM or SIGINT.
///
/// # Errors
/// No brick can be served. Rejected directories are unchanged.
pub fn run(options: Options) -> Result<ExitCode> {
    let looked = brick_dir::look(&options.bricks.dirs)?;
    life::run(async {
        let mut ending = Ending::new()?;
        let exporter = Exporter::bind(&options.metrics).await?;
        let prepared = tokio::select! {
            prepared = prepare(&options, looked) => prepared?,
            () = ending.asked() => return Ok(ExitCode::SUCCESS),
        };
        if options.prepare {
            for (brick, dir) in prepared.bricks() {
                println!("brick {brick} is in {}", dir.display());
            }
            return Ok(ExitCode::SUCCESS);
        }
        serve::serve(prepared, exporter, ending).await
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
async fn prepare(options: &Options, looked: Looked) -> Result<Prepared> {
    let Looked { mut places, mut unfit } = looked;
    let namespaces = options.bricks.join.as_deref().map(addresses).transpose()?;
    if namespaces.is_none() {
        unfit.extend(places.extract_if(.., |place| place.brick.is_none()).map(|place| place.missing()));
    }
    let new = places.iter().filter(|place| place.brick.is_none()).count();
    // An administrator who adds bricks is present, and can fix an unusable directory first.
    if places.is_empty() || !unfit.is_empty() && (new > 0 || options.prepare) {
        return Err(brick_dir::refusal(unfit));
    }
    let Some(first) = places.first() else { bail!("give at least one --dir") };
    let remembered = first_good(places.iter().map(Place::server))?;
    let host = match (&options.bricks.host, &remembered) {
        (Some(host), _) => host.clone(),
        (None, Some(server)) => server.host.clone(),
        (None, None) => control::config::hostname(),
    };
    let known = first_good(places.iter().map(Place::credential))?;
    match (options.bricks.replace, new) {
        (Some(brick), 0) => bail!("{}", no_place_for(brick, &places)),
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
    for place in places.iter().filter(|place| place.brick.is_none()) {
        place.refuse_without_parent()?;
        dir::ensure_room(&place.dir)?;
    }
    let listen = match (options.bricks.listen, &remembered) {
        (Some(listen), _) => reachable(listen)?,
        (None, Some(server)) => server.listen,
        (None, None) => {
            bail!("give --listen ADDR:PORT: the address at which other machines reach this one")
        }
    };
    let token = options.bricks.token.read()?;
    if let Some(token) = &token {
        for place in &places {
            place.check_cluster(token.cluster, "the join token")?;
        }
    }
    if new > 0 && (token.is_some() || known.is_some()) {
        // The brick to replace may be running on this port. That error is more useful than "port in use".
        is_ours(listen, !options.prepare && options.bricks.replace.is_none())?;
    }
    let is_new_here = known.is_none();
    let credential = match (known, &namespaces, token) {
        (Some(known), None, _) => known,
        (Some(known), Some(namespaces), _) => {
            known.with_namespaces(namespaces.iter().copied().map(Endpoint::Tls).collect())
        }
        (None, Some(namespaces), Some(token)) => {
            let made = dirs::missing_above(&first.credential_file());
            let obtained = async {
                first.prepare()?;
                let file = first.credential_file();
                let replaces = options
                    .bricks
                    .replace
                    .map(|brick| Replaced { brick: BrickId(brick), lose_data: options.bricks.lose_data });
                let wish = joining::Wish { role: Role::Brick, host: &host, replaces };
                joining::obtain(&file, namespaces, &token, wish, joining::PATIENCE).await
            };
            obtained.await.inspect_err(|_| dirs::unmake(&made))?
        }
        (None, Some(_), None) => bail!("give --token: create one with `brickyard token --cred FILE brick`"),
        (None, None, _) => return Err(no_credential()),
    };
    for place in &places {
        place.check_cluster(credential.identity().cluster, "its server's credential")?;
    }
    let net = Net::new(&credential, MemoryHub::new(), NetConfig::default())?;
    let server = Server { listen, host };
    refuse_strangers(&net, credential.namespaces()).await?;
    ensure!(
        !credential.namespaces().is_empty(),
        "{} has no namespace address: give --join",
        first.credential_file().display()
    );
    let cluster = credential.identity().cluster;
    let mut bricks = Vec::new();
    for mut place in places {
        if place.brick.is_none() {
            let made = place.to_be_made();
            place.remember(&credential)?;
            place.remember_server(&server)?;
            let admin = Admin::over(net.clone(), credential.namespaces().to_vec())?;
            let store = place.store_to_be()?;
            let number = match options.bricks.replace {
                Some(brick) => replaced(&admin, BrickId(brick), store, options.bricks.lose_data)
                    .await
                    .map_err(|error| {
                        dirs::unmake(&made);
                        match is_new_here {
                            false => error,
                            true => anyhow!("{}", joined_all_the_same(&error, &place)),
                        }
                    })?,
                None => added(&admin, store, &server, &credential).await?,
            };
            make_brick(&mut place, number, store, cluster).await?;
        }
        match brick_dir::fit(&place.dir, cluster, &credential) {
            Ok(fit) => bricks.push(fit),
            Err(why) => unfit.push(why),
        }
    }
    if bricks.is_empty() {
        return Err(brick_dir::refusal(unfit));
    }
    if options.prepare {
        bricks.iter().try_for_each(|place| remember_for_later(place, &server))?;
    }
    Ok(Prepared { copy_rate: options.copy_rate, net, credential, server, places: bricks, unfit })
}

/// Saves the server's address for `brick add`. A running brick would not see the change, so its directory is rejected.
fn remember_for_later(place: &Place, server: &Server) -> Result<()> {
    if place.server()?.as_ref() == Some(server) {
        return Ok(());
    }
    dirs::refuse_if_held(&place.dir.join("lock")).with_context(|| {
        format!(
            "--listen {} (host {}) differs from the address of the running brick",
            server.listen, server.host
        )
    })?;
    place.remember_server(server)
}

/// The message for `--replace` when every directory already holds a brick.
fn no_place_for(brick: u32, places: &[Place]) -> String {
    let held: Vec<String> = places
        .iter()
        .filter_map(|place| Some(format!("{} is brick {} already", place.dir.display(), place.brick?.brick)))
        .collect();
    format!(
        "--replace {brick}: {}: the replacement must hold no brick, so give an empty or new directory; without \
         --replace, the existing bricks are served",
        held.join(", ")
    )
}

/// Fails at once if a namespace server rejects this server permanently, for example as part of another cluster.
async fn refuse_strangers(net: &Net, namespaces: &[Endpoint]) -> Result<()> {
    let call = MetaCall {
        session: None,
        seq: CallSeq(0),
        answered_below: CallSeq(0),
        request: MetaRequest::Cluster(ClusterRequest::GetMap { after: MapEpoch(0), wait_ms: 0 }),
    };
    for namespace in namespaces {
        let deadline = Instant::now() + FIRST_LOOK;
        match net.request::<MetaProtocol>(namespace, &call, Default::default(), deadline).await {
            Err(CallError::Net(error)) if !error.is_transient() => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

/// The message for a failure after the token was used.
fn joined_all_the_same(error: &anyhow::Error, place: &Place) -> String {
    let file = place.credential_file();
    format!("{}; the token is used up, and {} replaces it", errors::one_line(error), file.display())
}

/// Formats the directory of a brick that has been assigned its number.
async fn make_brick(place: &mut Place, brick: BrickId, store: StoreId, cluster: ClusterId) -> Result<()> {
    let dir = place.dir.clone();
    let made = tokio::task::spawn_blocking(move || brick_server::format_as(&dir, cluster, brick, store));
    made.await.context("a thread panicked")?.with_context(|| {
        format!(
            "cannot format brick {brick} (fix the cause and repeat the command, or release the number with `brickyard \
             brick remove {brick}`)"
        )
    })?;
    place.brick = Some(brick_server::identify(&place.dir)?);
    tracing::info!(%brick, dir = %place.dir.display(), "formatted a brick");
    Ok(())
}

/// Requests a number for a new brick. A repeated request for the same store gets the same number.
async fn added(admin: &Admin, store: StoreId, server: &Server, credential: &Credential) -> Result<BrickId> {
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

/// Requests the number of a brick whose disk is lost. The brick must exist and be down. Without `lose_data`, other
/// bricks must have all its data. The namespace checks that now, and again when the new disk registers.
async fn replaced(admin: &Admin, brick: BrickId, store: StoreId, lose_data: bool) -> Result<BrickId> {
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
    match admin.cluster(ClusterRequest::ReplaceBrick { brick, store, lose_data }).await? {
        ClusterReply::Done => Ok(brick),
        ClusterReply::Refused(BrickRefusal::OnlyCopy(only)) => bail!(
            "--replace {brick}: no other brick has all data of {}: bring the old disk back (`brickyard salvage` \
             extracts its files), or add --lose-data to discard that data",
            bricks::named(&only)
        ),
        ClusterReply::Refused(_) => Err(unknown()),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use cli::process::life;

    #[test]
    fn the_units_name_the_exit_code() {
        for unit in [
            include_str!("../../dist/systemd/brickyard-brick@.service"),
            include_str!("../../dist/systemd/brickyard-namespace.service"),
        ] {
            assert!(unit.contains(&format!("\nRestartPreventExitStatus={}\n", life::OVER)), "{unit}");
        }
    }
}
