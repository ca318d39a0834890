//! `brickyard init`, `brickyard namespace` and `brickyard namespace add`: creating and running a namespace server.
//!
//! A removed server reports that and exits, also at each later start (`tests`: `a_removed_member_says_so_and_stops`).

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use cli::admin::servers;
use cli::connect::address::{addresses, ensure_local, reachable};
use cli::connect::connection::Admin;
use cli::connect::joining;
use cli::dirs::namespace_dir::{
    self, IDENTITY, Identity, KIND, STATE, UNFINISHED, admin_credential, config, ensure_database,
    holds_server, new_server_id, open_error, with_servers,
};
use cli::launch::MetricsOptions;
use cli::launch::namespace::{InitOptions, MoveOptions, NamespaceOptions, ServerOptions};
use cli::process::lifecycle::{self, EXIT_REMOVED, StopSignals};
use cli::term::errors;
use cli::term::show::counted;
use cli::{dirs, println};
use namespace::config::ServerConfig;
use wire::id::{ClusterId, NodeId};
use wire::meta::{AuthorityText, ClusterReply, ClusterRequest, ServerRejection};
use wire::net::pki::random_id;
use wire::net::{Authority, Credential, Endpoint, MemoryHub, Net, NetConfig, Role};

use super::exporter::{self, Exporter};
use super::renewal;

/// The longest wait for a leader before the server prints its ready line.
const LEADER_WAIT: Duration = Duration::from_secs(5);
/// The pause between two requests to add this server to the Raft membership.
const VOTER_PAUSE: Duration = Duration::from_millis(500);
/// The further pause while the leader cannot reach this server.
const UNREACHED_PAUSE: Duration = Duration::from_secs(3);
/// Shifts the clock that join tokens expire by, in seconds. For tests only.
const CLOCK_OFFSET: &str = "BRICKYARD_TEST_CLOCK_OFFSET_S";

/// Prints the error for a removed server, and returns its exit code.
fn report_removed(identity: &Identity, dir: &Path) -> ExitCode {
    errors::report(&anyhow!(
        "removed from the namespace: server {} in {dir} cannot rejoin; the other servers have its data. To run a \
         server here again, empty {dir} and rejoin with --listen {}, --join and --token",
        identity.member.as_deref().unwrap_or_default(),
        identity.listen,
        dir = dir.display()
    ));
    ExitCode::from(EXIT_REMOVED)
}

/// Creates a cluster.
///
/// # Errors
/// The directory is not empty, or cannot be written.
pub fn init(options: &InitOptions) -> Result<ExitCode> {
    let listen = reachable(options.listen)?;
    let dir = &options.dir;
    dirs::ensure_usable(dir).context("--dir")?;
    if let Some(bricks) = options.bricks.filter(|bricks| *bricks < u32::from(options.replicas)) {
        bail!(
            "{} cannot hold {}: give --bricks {} or more",
            counted(bricks, "brick", "bricks"),
            counted(options.replicas, "replica", "replicas"),
            options.replicas
        );
    }
    ensure!(
        !holds_server(dir),
        "{} holds a cluster already: start it with `brickyard namespace --dir`",
        dir.display()
    );
    let unfinished = dir.join(UNFINISHED);
    let mut ours = vec!["lock", UNFINISHED];
    if unfinished.exists() {
        ours.extend(["ca.pem", "admin.cred", "server.cred", STATE]);
    }
    if let Some(what) = dirs::foreign_entry(dir, &ours)? {
        bail!("{} is not empty ({what} is in it): give an empty or new directory", dir.display());
    }
    ensure_local(listen, false)?;
    dirs::create(dir)?;
    let _lock = dirs::lock(&dir.join("lock"))?;
    ensure!(!holds_server(dir), "another `brickyard init` has just made a cluster in {}", dir.display());
    let cluster = ClusterId(random_id()?);
    let identity = Identity {
        cluster: cluster.to_string(),
        listen,
        replicas: options.replicas,
        bricks: options.bricks.unwrap_or(0),
        member: Some(new_server_id()?),
        joined: false,
        counted: true,
        removed: false,
    };
    dirs::write(&unfinished, KIND, &identity)?;
    if dir.join(STATE).exists() {
        std::fs::remove_dir_all(dir.join(STATE)).context("cannot remove the state of an interrupted init")?;
    }
    let authority = Authority::create(cluster)?;
    authority.save(&dir.join("ca.pem"))?;
    let issue = |role| -> Result<Credential> {
        Ok(authority.issue(role, NodeId(random_id()?))?.with_namespaces(vec![Endpoint::Tls(listen)]))
    };
    issue(Role::Admin)?.save(&admin_credential(dir))?;
    let server = issue(Role::Namespace)?;
    server.save(&dir.join("server.cred"))?;
    // The server creates its database here, once. At any later start a missing database is a loss.
    lifecycle::run(async {
        let net = Net::new(&server, MemoryHub::new(), NetConfig::default())?;
        let running = namespace::start(config(dir, &identity, Endpoint::Memory(0)), net)
            .await
            .context("cannot create the namespace")?;
        running.stop().await;
        anyhow::Ok(())
    })?;
    std::fs::rename(&unfinished, dir.join(IDENTITY))
        .and_then(|()| std::fs::File::open(dir)?.sync_all())
        .with_context(|| format!("cannot write {}", dir.join(IDENTITY).display()))?;
    println!(
        "cluster {cluster} is in {dir}\n\
         start it:         brickyard namespace --dir {dir}\n\
         create a token:   brickyard token --cred {admin} namespace|brick|client >FILE\n\
         add a server:     brickyard namespace add --dir DIR --listen ADDR:PORT --join {listen} --token-file FILE\n\
         add a brick:      brickyard brick add --dir DIR --listen ADDR:PORT --join {listen} --token-file FILE\n\
         mount it:         mount -t brickyard {listen}:/ MNT -o tokenfile=FILE",
        dir = dir.display(),
        admin = admin_credential(dir).display(),
    );
    Ok(ExitCode::SUCCESS)
}

/// Creates the directory of an additional server.
///
/// # Errors
/// The directory is not empty, or the cluster rejects the server.
pub fn add(options: &ServerOptions) -> Result<ExitCode> {
    let dir = options.dir()?;
    let shown = dir.display();
    ensure!(
        !holds_server(dir),
        "{shown} holds a namespace server already: start it with `brickyard namespace --dir {shown}`"
    );
    join(dir, options)?;
    println!(
        "a new namespace server is in {shown}, and becomes a voter when it runs\nstart it:  brickyard namespace --dir {shown}"
    );
    Ok(ExitCode::SUCCESS)
}

/// Gives a stopped server another address. It tells the others when it starts.
///
/// # Errors
/// The server runs, or its directory cannot be written.
pub fn move_to(options: &MoveOptions) -> Result<ExitCode> {
    let listen = reachable(options.listen)?;
    let others = options.join.as_deref().map(addresses).transpose()?.unwrap_or_default();
    namespace_dir::move_to(&options.dir, listen, &others)?;
    println!(
        "the namespace server in {} is at {listen} now\n\
         if no server has kept its address, start each brick once with --join {listen}, mount from {listen}, and copy \
         admin.cred to the administrators again",
        options.dir.display()
    );
    Ok(ExitCode::SUCCESS)
}

/// Runs a namespace server until SIGTERM or SIGINT.
///
/// # Errors
/// The server cannot start.
pub fn run(options: &NamespaceOptions) -> Result<ExitCode> {
    let dir = options.server.dir()?;
    if options.server.join.is_some() && !holds_server(dir) {
        join(dir, &options.server)?;
    }
    let Some(mut identity) = dirs::read::<Identity>(&dir.join(IDENTITY), KIND)? else {
        bail!(
            "{} holds no namespace server (no {IDENTITY}): create a cluster with `brickyard init`, or join one with \
             --join, --listen and --token; if it held a server, check that the right disk is mounted, or restore it \
             from a backup",
            dir.display()
        );
    };
    let cluster: ClusterId = identity.cluster.parse().with_context(|| format!("{} is damaged", IDENTITY))?;
    if let Some(listen) = options.server.listen.filter(|listen| *listen != identity.listen) {
        bail!(
            "this cluster's hosts expect its namespace at {}, not at {listen}: omit --listen, or change the \
             address with `brickyard namespace move`",
            identity.listen
        );
    }
    let _lock = dirs::lock(&dir.join("lock"))?;
    if identity.removed {
        return Ok(report_removed(&identity, dir));
    }
    if identity.member.is_none() {
        // An older version ran this server alone. It needs an ID before others can join.
        identity.member = Some(new_server_id()?);
        identity.counted = true;
        dirs::write(&dir.join(IDENTITY), KIND, &identity)?;
    }
    let authority = dirs::with_advice(Authority::load(&dir.join("ca.pem")), KIND.advice)?;
    let credential = dirs::with_advice(Credential::load(&dir.join("server.cred")), KIND.advice)?;
    for (file, found) in [("ca.pem", authority.cluster()), ("server.cred", credential.identity().cluster)] {
        ensure!(
            found == cluster,
            "{} belongs to cluster {found}, and {} to cluster {cluster}: restore the right file",
            dir.join(file).display(),
            dir.display()
        );
    }
    // A joining server has no state until it has copied it from the others.
    if !identity.joined || identity.counted {
        ensure_database(dir)?;
    }
    let mut config = config(dir, &identity, Endpoint::Tls(identity.listen));
    config.cache_bytes = options.cache.unwrap_or(config.cache_bytes);
    config.authority = Some(Arc::new(authority));
    config.clock_offset_s = match std::env::var(CLOCK_OFFSET) {
        Ok(text) => {
            text.parse().with_context(|| format!("{CLOCK_OFFSET}={text} is not a number of seconds"))?
        }
        Err(_) => 0,
    };
    // The server through which this one joined may be down.
    let named = options.server.join.as_deref().map(addresses).transpose()?.unwrap_or_default();
    let credential = with_servers(credential, named.into_iter().map(Endpoint::Tls));
    let server = ServerConfig::new(identity.number()?, Endpoint::Tls(identity.listen), !identity.joined);
    config.server = Some(ServerConfig { hints: credential.namespaces().to_vec(), ..server });
    lifecycle::run(serve(config, credential, options.metrics.clone(), dir, identity))
}

/// Creates the directory of an additional server, except for the state, which it copies at its first start.
fn join(dir: &Path, options: &ServerOptions) -> Result<()> {
    let namespaces = addresses(options.join.as_deref().unwrap_or_default())?;
    let listen =
        options.listen.context("give --listen ADDR:PORT: the address at which other hosts reach this one")?;
    let listen = reachable(listen)?;
    let ours = ["lock", "server.cred", "server.cred.key", "ca.pem", IDENTITY];
    if let Some(what) = dirs::foreign_entry(dir, &ours)? {
        bail!("{} is not empty ({what} is in it): give an empty or new directory", dir.display());
    }
    let file = dir.join("server.cred");
    let token = options.token.read()?;
    ensure!(
        token.is_some() || file.exists(),
        "give --token: create one with `brickyard token --cred FILE namespace`"
    );
    ensure_local(listen, false)?;
    dirs::create(dir)?;
    let _lock = dirs::lock(&dir.join("lock"))?;
    let host = files::names::hostname();
    lifecycle::run(async {
        let credential = if file.exists() {
            dirs::with_advice(Credential::load(&file), "remove it and join again with --token")?
        } else {
            let token =
                token.context("give --token: create one with `brickyard token --cred FILE namespace`")?;
            let request = joining::JoinRequest { role: Role::Namespace, host: &host, replaces: None };
            joining::obtain(&file, &namespaces, &token, request, joining::RETRY_LIMIT).await?
        };
        let net = Net::new(&credential, MemoryHub::new(), NetConfig::default())?;
        let admin = Admin::over(net, namespaces.iter().copied().map(Endpoint::Tls).collect())?;
        let pem = match admin.cluster(ClusterRequest::Authority).await? {
            ClusterReply::Authority(AuthorityText(pem)) => pem,
            other => bail!("unexpected reply from the namespace: {other:?}"),
        };
        let authority = Authority::from_pem(&pem)?;
        if let Some(former) = &options.replace {
            // This credential is never saved.
            let own = authority
                .issue(Role::Admin, NodeId(random_id()?))?
                .with_namespaces(credential.namespaces().to_vec());
            servers::remove_if_listed(&Admin::new(&own, options.join.as_deref())?, former).await?;
        }
        let members = match admin.cluster(ClusterRequest::Servers).await? {
            ClusterReply::Servers(members) => members,
            other => bail!("unexpected reply from the namespace: {other:?}"),
        };
        if let Some(there) = members.iter().find(|member| member.endpoint == Endpoint::Tls(listen)) {
            bail!("{}", servers::rejection_message(&ServerRejection::Conflicts(*there)));
        }
        let credential = with_servers(credential, members.iter().map(|member| member.endpoint));
        credential.save(&file)?;
        let map = admin.map().await?;
        authority.save(&dir.join("ca.pem"))?;
        let identity = Identity {
            cluster: credential.identity().cluster.to_string(),
            listen,
            replicas: map.replicas,
            bricks: 0,
            member: Some(new_server_id()?),
            joined: true,
            counted: false,
            removed: false,
        };
        dirs::write(&dir.join(IDENTITY), KIND, &identity)
    })
}

/// Asks the leader to make this server a voter, until it succeeds. The leader first lets the server catch up.
async fn become_voter(net: Net, credential: &Credential, dir: &Path, identity: &mut Identity) -> Result<()> {
    let admin = Admin::over(net, credential.namespaces().to_vec())?;
    let request =
        ClusterRequest::AddServer { id: identity.number()?, endpoint: Endpoint::Tls(identity.listen) };
    loop {
        match admin.cluster(request.clone()).await {
            Ok(ClusterReply::Done) => break,
            Ok(ClusterReply::ServerRejected(ServerRejection::TimedOut)) => {
                tracing::info!("this server is catching up with the leader");
            }
            Ok(ClusterReply::ServerRejected(ServerRejection::Down(_))) => {
                tracing::warn!("{}", servers::unreached(identity.listen));
                tokio::time::sleep(UNREACHED_PAUSE).await;
            }
            Ok(ClusterReply::ServerRejected(why)) => bail!("{}", servers::rejection_message(&why)),
            Ok(other) => bail!("unexpected reply from the namespace: {other:?}"),
            Err(error) => {
                let error = errors::one_line(&error);
                tracing::info!("this server is not a voter yet: {error}; trying again");
            }
        }
        tokio::time::sleep(VOTER_PAUSE).await;
    }
    identity.counted = true;
    dirs::write(&dir.join(IDENTITY), KIND, identity)
}

/// The reason why a server exits.
enum End {
    Signal,
    Removed,
}

async fn serve(
    config: namespace::Config,
    credential: Credential,
    metrics: MetricsOptions,
    dir: &Path,
    mut identity: Identity,
) -> Result<ExitCode> {
    let mut stop = StopSignals::new()?;
    let exporter = Exporter::bind(&metrics).await?;
    let net = Net::new(&credential, MemoryHub::new(), NetConfig::default())?;
    renewal::follow(net.clone(), vec![dir.join("server.cred")])?;
    super::addresses::follow(net.clone(), vec![dir.join("server.cred"), admin_credential(dir)])?;
    dirs::reserve::release(dir)?;
    let running = namespace::start(config, net.clone()).await.map_err(open_error)?;
    if let Err(error) = dirs::reserve::fill(dir) {
        tracing::warn!("{}", errors::one_line(&error));
    }
    let cluster = credential.identity().cluster;
    let work = async {
        if !identity.counted {
            become_voter(net.clone(), &credential, dir, &mut identity).await?;
        }
        let ready = async {
            running.await_leader(LEADER_WAIT).await;
            cli::setup::backups::schedule(dir, cluster)?;
            lifecycle::ready(&format!("namespace of cluster {cluster} at {}", running.endpoint()))?;
            std::future::pending().await
        };
        tokio::select! {
            never = ready => never,
            () = running.removed() => Ok(End::Removed),
            why = running.failure() => Err(anyhow!("the namespace's log has stopped: {why}")),
        }
    };
    let outcome: Result<End> = tokio::select! {
        outcome = work => outcome,
        () = stop.received() => Ok(End::Signal),
        () = exporter.serve("namespace", || exporter::namespace(&running, &net)) => Ok(End::Signal),
    };
    if matches!(outcome, Ok(End::Signal)) {
        running.resign().await;
    }
    running.stop().await;
    match outcome? {
        End::Signal => Ok(ExitCode::SUCCESS),
        End::Removed => {
            identity.removed = true;
            dirs::write(&dir.join(IDENTITY), KIND, &identity)?;
            Ok(report_removed(&identity, dir))
        }
    }
}
