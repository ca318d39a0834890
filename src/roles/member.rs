//! The directory of a namespace member, and the member.
//!
//! ```text
//! DIR/member.json   who it is: cluster, address, copies
//! DIR/lock          held by the process that runs it
//! DIR/ca.pem        the cluster's authority, with its key: it certifies those who join
//! DIR/admin.cred    the administrator's credential: for status, check, token
//! DIR/server.cred   the member's own
//! DIR/state/        names, attributes, the cluster map, and the log that it shares with other members
//! ```
//!
//! 1. `member.json` comes last: a directory without it is no member, and one with it is whole, so that
//!    what is missing later is a loss and never made anew
//!    (`tests`: `a_member_that_lost_its_state_does_not_start`).
//! 2. One that was removed says so and ends, and does not start again (`tests`: `a_removed_member_says_so_and_stops`).

pub mod moving;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Args, Subcommand};
use namespace::config::MemberConfig;
use namespace::log::raft::MemberId;
use serde::{Deserialize, Serialize};
use wire::id::{ClusterId, NodeId};
use wire::meta::{AuthorityText, ClusterReply, ClusterRequest, MemberRefusal};
use wire::net::pki::random_id;
use wire::net::{Authority, Credential, Endpoint, MemoryHub, Net, NetConfig, Role};

use super::exporter::{self, Exporter};
use super::life::{self, Ending, OVER};
use super::place::{self, Kind};
use super::{addresses, is_ours, joining, listen_address, reachable, renewal};
use crate::admin::connection::Admin;
use crate::admin::members;
use crate::term::show::counted;
use crate::term::{errors, sizes};

const KIND: Kind = Kind {
    magic: "brickyard namespace member",
    format: 1,
    mend: "put its backup back, or, if other members are left, make a new one in an empty directory with --join",
};
const IDENTITY: &str = "member.json";
const STATE: &str = "state";
/// Longest wait for a leader before this member says that it is ready.
const LEADER_WAIT: Duration = Duration::from_secs(5);
/// Wait before the others are asked again to count a new member.
const ENLIST_PAUSE: Duration = Duration::from_millis(500);
/// Shifts the clock that join tokens expire by, in seconds. For tests only.
const CLOCK_OFFSET: &str = "BRICKYARD_TEST_CLOCK_OFFSET_S";

/// Options of `brickyard init`.
#[derive(Debug, Clone, Args)]
pub struct InitOptions {
    /// Empty or new directory for the cluster's names and its authority: back it up
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Address and port that the other machines reach this one at
    #[arg(long, value_name = "ADDR:PORT", value_parser = listen_address)]
    pub listen: SocketAddr,
    /// Copies of every file's bytes
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=3))]
    pub replicas: u8,
    /// Bricks that must have joined before anything can be stored [default: as many as copies, on different
    /// machines]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub bricks: Option<u32>,
}

/// Options of `brickyard namespace`.
#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct NamespaceOptions {
    #[command(subcommand)]
    pub verb: Option<Verb>,
    #[command(flatten)]
    pub member: Member,
    #[command(flatten)]
    pub metrics: exporter::Options,
    /// Memory for names and attributes that were read, such as 512M or 4G [default: 32M]
    #[arg(long, value_name = "SIZE", value_parser = cache_size)]
    pub cache: Option<usize>,
}

fn cache_size(text: &str) -> Result<usize, String> {
    let bytes = usize::try_from(sizes::bytes(text)?).ok().filter(|bytes| *bytes >= 8 << 20);
    bytes.ok_or_else(|| "give 8M or more".to_owned())
}

/// What `brickyard namespace` does instead of serving.
#[derive(Debug, Clone, Subcommand)]
pub enum Verb {
    /// Make a further member of a directory on this machine, then exit: what comes before its service is started
    ///
    /// It gets everything from the others, and counts, when it is started. Until then it is not listed, and nobody waits for it.
    #[command(mut_arg("join", |join| join.required(true)), mut_arg("listen", |listen| listen.required(true)))]
    Add(Member),
    /// Give the only namespace server another address, while it is stopped
    ///
    /// Afterwards start each brick once with --join ADDR:PORT, and change the address in /etc/fstab. With several
    /// servers, remove one and add it again at its new address instead.
    Move(moving::Options),
    #[command(flatten)]
    Order(members::Order),
}

/// Which member, and how a new one joins.
#[derive(Debug, Clone, Args)]
pub struct Member {
    /// Directory made by `brickyard init`; empty or new with --join
    #[arg(long, value_name = "DIR", required = true)]
    pub dir: Option<PathBuf>,
    /// Address and port that the other machines reach this one at, the first time
    #[arg(long, value_name = "ADDR:PORT", value_parser = listen_address)]
    pub listen: Option<SocketAddr>,
    /// Where the namespace is, to become a further member of it; only the first time
    #[arg(long, value_name = "ADDR:PORT,...")]
    pub join: Option<String>,
    #[command(flatten)]
    pub token: super::joining::TokenOptions,
}

impl Member {
    fn dir(&self) -> Result<&Path> {
        let dir = self.dir.as_ref().context("give --dir")?;
        place::refuse_unfit(dir).context("--dir")?;
        Ok(dir)
    }
}

/// What `member.json` says.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Identity {
    cluster: String,
    listen: SocketAddr,
    replicas: u8,
    /// Bricks that must have joined before there are chains; 0: as many as copies.
    bricks: u32,
    /// Number of this member, in hexadecimal digits; missing where an older version made it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    member: Option<String>,
    /// It joined others: its state came from them.
    #[serde(default)]
    joined: bool,
    /// The others count it.
    #[serde(default)]
    counted: bool,
    /// They do so no more, and never again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    removed: bool,
}

impl Identity {
    fn number(&self) -> Result<MemberId> {
        let text = self.member.as_deref().with_context(|| format!("{IDENTITY} has no number"))?;
        u64::from_str_radix(text, 16)
            .with_context(|| format!("{IDENTITY} is damaged: {text:?} is no number of a member"))
    }

    /// Says that this member was removed, and what to do.
    fn say_removed(&self, dir: &Path) -> ExitCode {
        errors::say(&anyhow!(
            "removed from the namespace: member {} in {dir}, which is never counted again; the others have what it held. To have a \
             member here again, empty {dir} and join anew with --listen {}, --join and --token",
            self.member.as_deref().unwrap_or_default(),
            self.listen,
            dir = dir.display()
        ));
        ExitCode::from(OVER)
    }
}

/// A number for a new member: random, so that none is ever given twice.
fn new_number() -> Result<String> {
    let random = random_id()?;
    Ok(format!("{:016x}", u64::from_be_bytes([0, 1, 2, 3, 4, 5, 6, 7].map(|at| random[at])) | 1))
}

/// Whether a directory is that of a namespace member.
pub fn is_member(dir: &Path) -> bool {
    dir.join(IDENTITY).exists()
}

/// The administrator's credential in a member's directory.
pub fn admin_credential(dir: &Path) -> PathBuf {
    dir.join("admin.cred")
}

/// Issues an administrator's credential with the authority in a member's directory.
///
/// # Errors
/// The directory is no member's, or cannot be read.
pub fn new_admin(dir: &Path) -> Result<Credential> {
    let identity = identity_in(dir)?;
    let authority = place::loaded(Authority::load(&dir.join("ca.pem")), KIND.mend)?;
    let server = place::loaded(Credential::load(&dir.join("server.cred")), KIND.mend)?;
    let known = [Endpoint::Tls(identity.listen)].into_iter().chain(server.namespaces().iter().copied());
    let issued = authority.issue(Role::Admin, NodeId(random_id()?))?;
    Ok(known.fold(issued, |credential, member| knowing(credential, [member].into_iter())))
}

fn identity_in(dir: &Path) -> Result<Identity> {
    place::refuse_file(dir).context("--dir")?;
    let identity = place::read(&dir.join(IDENTITY), KIND)?;
    identity.with_context(|| format!("{} holds no namespace member (no {IDENTITY})", dir.display()))
}

fn config(dir: &Path, identity: &Identity, listen: Endpoint) -> namespace::Config {
    let mut config = namespace::Config::new(dir.join(STATE), listen);
    config.replicas = identity.replicas;
    config.birth_bricks = identity.bricks;
    config
}

/// Makes a cluster.
///
/// # Errors
/// If the directory is not empty or can't be written; in one line.
pub fn init(options: &InitOptions) -> Result<ExitCode> {
    let listen = reachable(options.listen)?;
    let dir = &options.dir;
    place::refuse_unfit(dir).context("--dir")?;
    if let Some(bricks) = options.bricks.filter(|bricks| *bricks < u32::from(options.replicas)) {
        bail!(
            "{} cannot hold {}: give --bricks {} or more",
            counted(bricks, "brick", "bricks"),
            counted(options.replicas, "copy", "copies"),
            options.replicas
        );
    }
    ensure!(
        !is_member(dir),
        "{} holds a cluster already: start it with `brickyard namespace --dir`",
        dir.display()
    );
    if let Some(what) = place::stranger(dir, &["lock"])? {
        bail!("{} is not empty ({what} is in it): give an empty or new directory", dir.display());
    }
    is_ours(listen, false)?;
    place::make(dir)?;
    let _lock = place::lock(&dir.join("lock"))?;
    let cluster = ClusterId(random_id()?);
    let authority = Authority::create(cluster)?;
    authority.save(&dir.join("ca.pem"))?;
    let issue = |role| -> Result<Credential> {
        Ok(authority.issue(role, NodeId(random_id()?))?.with_namespaces(vec![Endpoint::Tls(listen)]))
    };
    issue(Role::Admin)?.save(&admin_credential(dir))?;
    let server = issue(Role::Namespace)?;
    server.save(&dir.join("server.cred"))?;
    let identity = Identity {
        cluster: cluster.to_string(),
        listen,
        replicas: options.replicas,
        bricks: options.bricks.unwrap_or(0),
        member: Some(new_number()?),
        joined: false,
        counted: true,
        removed: false,
    };
    // The state is made by the service itself, once, here: from now on a missing one is a loss.
    life::run(async {
        let net = Net::new(&server, MemoryHub::new(), NetConfig::default())?;
        let running = namespace::start(config(dir, &identity, Endpoint::Memory(0)), net)
            .await
            .context("cannot make the namespace")?;
        running.stop().await;
        anyhow::Ok(())
    })?;
    place::write(&dir.join(IDENTITY), KIND, &identity)?;
    println!(
        "cluster {cluster} is in {dir}\n\
         start it:         brickyard namespace --dir {dir}\n\
         add a member:     brickyard namespace --dir DIR --listen ADDR:PORT --join {listen} --token TOKEN\n\
         add a brick:      brickyard brick --dir BRICKDIR --listen ADDR:PORT --join {listen} --token TOKEN\n\
         tokens for that:  brickyard token --cred {admin} namespace|brick",
        dir = dir.display(),
        admin = admin_credential(dir).display(),
    );
    Ok(ExitCode::SUCCESS)
}

/// Makes the directory of a further member.
///
/// # Errors
/// If it is not empty, or the cluster does not let it in; in one line.
pub fn add(member: &Member) -> Result<ExitCode> {
    let dir = member.dir()?;
    let shown = dir.display();
    ensure!(
        !is_member(dir),
        "{shown} holds a member already: start it with `brickyard namespace --dir {shown}`"
    );
    join(dir, member)?;
    println!(
        "a new member is in {shown}, and counts when it runs\nstart it:  brickyard namespace --dir {shown}"
    );
    Ok(ExitCode::SUCCESS)
}

/// Runs a namespace member until it is told to end.
///
/// # Errors
/// What keeps it from running, in one line.
pub fn run(options: &NamespaceOptions) -> Result<ExitCode> {
    let dir = options.member.dir()?;
    if options.member.join.is_some() && !is_member(dir) {
        join(dir, &options.member)?;
    }
    let Some(mut identity) = place::read::<Identity>(&dir.join(IDENTITY), KIND)? else {
        bail!(
            "{} holds no namespace member (no {IDENTITY}): make a cluster with `brickyard init`, join one with --join, \
             --listen and --token; if it held one, put its backup back or look whether the right disk is mounted",
            dir.display()
        );
    };
    let cluster: ClusterId = identity.cluster.parse().with_context(|| format!("{} is damaged", IDENTITY))?;
    if let Some(listen) = options.member.listen.filter(|listen| *listen != identity.listen) {
        bail!(
            "this cluster's machines look for its namespace at {}, not at {listen}: leave --listen away, or change the \
             address with `brickyard namespace move`",
            identity.listen
        );
    }
    let _lock = place::lock(&dir.join("lock"))?;
    if identity.removed {
        return Ok(identity.say_removed(dir));
    }
    if identity.member.is_none() {
        // It was alone until now, and others may join from now on.
        identity.member = Some(new_number()?);
        identity.counted = true;
        place::write(&dir.join(IDENTITY), KIND, &identity)?;
    }
    let authority = place::loaded(Authority::load(&dir.join("ca.pem")), KIND.mend)?;
    let credential = place::loaded(Credential::load(&dir.join("server.cred")), KIND.mend)?;
    for (file, found) in [("ca.pem", authority.cluster()), ("server.cred", credential.identity().cluster)] {
        ensure!(
            found == cluster,
            "{} is of cluster {found}, and {} of cluster {cluster}: put the right file back",
            dir.join(file).display(),
            dir.display()
        );
    }
    // What a new member holds comes from the others.
    if !identity.joined || identity.counted {
        ensure_state(dir)?;
    }
    let mut config = config(dir, &identity, Endpoint::Tls(identity.listen));
    config.cache_bytes = options.cache.unwrap_or(config.cache_bytes);
    config.authority = Some(Arc::new(authority));
    config.member =
        Some(MemberConfig::new(identity.number()?, Endpoint::Tls(identity.listen), !identity.joined));
    config.clock_offset_s = match std::env::var(CLOCK_OFFSET) {
        Ok(text) => text.parse().with_context(|| format!("{CLOCK_OFFSET}={text} is no number of seconds"))?,
        Err(_) => 0,
    };
    // The one that it was added by may be away.
    let named = options.member.join.as_deref().map(addresses).transpose()?.unwrap_or_default();
    let credential = knowing(credential, named.into_iter().map(Endpoint::Tls));
    life::run(serve(config, credential, options.metrics.clone(), dir, identity))
}

fn ensure_state(dir: &Path) -> Result<()> {
    let state = dir.join(STATE);
    let database = namespace::store::db::current_dir(&state).map_err(unopened)?;
    ensure!(
        state.join("namespace.json").exists() && database.join("CURRENT").exists(),
        "{} is gone or incomplete: it held the names of all files; bring it back from a backup, this program makes no \
         new one in its place",
        state.display()
    );
    Ok(())
}

/// A credential that says where these members are, too.
fn knowing(credential: Credential, members: impl Iterator<Item = Endpoint>) -> Credential {
    let mut known = credential.namespaces().to_vec();
    known.extend(members.filter(|member| !credential.namespaces().contains(member)));
    credential.with_namespaces(known)
}

/// Why a namespace can't be started, and what to do about it.
pub fn unopened(error: namespace::Error) -> anyhow::Error {
    match error.advice() {
        Some(advice) => anyhow::anyhow!("{error}; {advice}"),
        None => error.into(),
    }
}

/// Makes a cluster of one of a stopped member. Gives how many entries of its log were applied.
///
/// # Errors
/// If it is no member, runs, or its disk fails; then it is as it was, or this can be done again.
pub async fn recover(dir: &Path) -> Result<u64> {
    let mut identity = identity_in(dir)?;
    let cluster: ClusterId = identity.cluster.parse().with_context(|| format!("{IDENTITY} is damaged"))?;
    let _lock = place::lock(&dir.join("lock"))?;
    ensure!(identity.counted, "{} never got the cluster's state: use another member", dir.display());
    let mut config = config(dir, &identity, Endpoint::Tls(identity.listen));
    config.member =
        Some(MemberConfig::new(identity.number()?, Endpoint::Tls(identity.listen), !identity.joined));
    let applied = namespace::recover(&config, cluster).await.map_err(unopened)?;
    identity.member = Some(new_number()?);
    identity.joined = false;
    identity.removed = false;
    place::write(&dir.join(IDENTITY), KIND, &identity)?;
    Ok(applied)
}

/// Makes the directory of a further member: everything but its state, which it gets from the others.
fn join(dir: &Path, options: &Member) -> Result<()> {
    let namespaces = addresses(options.join.as_deref().unwrap_or_default())?;
    let listen = options
        .listen
        .context("give --listen ADDR:PORT: the address that the other machines reach this one at")?;
    let listen = reachable(listen)?;
    let ours = ["lock", "server.cred", "server.cred.key", "ca.pem"];
    if let Some(what) = place::stranger(dir, &ours)? {
        bail!("{} is not empty ({what} is in it): give an empty or new directory", dir.display());
    }
    let file = dir.join("server.cred");
    let token = options.token.read()?;
    ensure!(
        token.is_some() || file.exists(),
        "give --token: make one with `brickyard token --cred FILE namespace`"
    );
    is_ours(listen, false)?;
    place::make(dir)?;
    let _lock = place::lock(&dir.join("lock"))?;
    let host = control::config::hostname();
    life::run(async {
        let credential = if file.exists() {
            place::loaded(Credential::load(&file), "remove it and join again with --token")?
        } else {
            let token =
                token.context("give --token: make one with `brickyard token --cred FILE namespace`")?;
            let wish = joining::Wish { role: Role::Namespace, host: &host, replaces: None };
            joining::obtain(&file, &namespaces, &token, wish, joining::PATIENCE).await?
        };
        let net = Net::new(&credential, MemoryHub::new(), NetConfig::default())?;
        let admin = Admin::over(net, namespaces.iter().copied().map(Endpoint::Tls).collect())?;
        let pem = match admin.cluster(ClusterRequest::Authority).await? {
            ClusterReply::Authority(AuthorityText(pem)) => pem,
            other => bail!("the namespace answered something else than its authority: {other:?}"),
        };
        let members = match admin.cluster(ClusterRequest::Members).await? {
            ClusterReply::Members(members) => members,
            other => bail!("the namespace answered something else than its members: {other:?}"),
        };
        if let Some(there) = members.iter().find(|member| member.endpoint == Endpoint::Tls(listen)) {
            bail!("{}", members::why(&MemberRefusal::Contradicts(*there)));
        }
        let credential = knowing(credential, members.iter().map(|member| member.endpoint));
        credential.save(&file)?;
        let map = admin.map().await?;
        Authority::from_pem(&pem)?.save(&dir.join("ca.pem"))?;
        let identity = Identity {
            cluster: credential.identity().cluster.to_string(),
            listen,
            replicas: map.replicas,
            bricks: 0,
            member: Some(new_number()?),
            joined: true,
            counted: false,
            removed: false,
        };
        place::write(&dir.join(IDENTITY), KIND, &identity)
    })
}

/// Has the others count this member: they bring it up to date first. Tries until they do.
async fn enlist(net: Net, credential: &Credential, dir: &Path, identity: &mut Identity) -> Result<()> {
    let admin = Admin::over(net, credential.namespaces().to_vec())?;
    let request =
        ClusterRequest::AddMember { id: identity.number()?, endpoint: Endpoint::Tls(identity.listen) };
    loop {
        match admin.cluster(request.clone()).await {
            Ok(ClusterReply::Done) => break,
            Ok(ClusterReply::MemberRefused(MemberRefusal::TimedOut)) => {
                tracing::info!("the others are bringing this member up to date");
            }
            Ok(ClusterReply::MemberRefused(why)) => bail!("{}", members::why(&why)),
            Ok(other) => bail!("the namespace answered something else than was asked: {other:?}"),
            Err(error) => {
                let error = errors::one_line(&error);
                tracing::info!("the others do not count this member yet: {error}; trying again");
            }
        }
        tokio::time::sleep(ENLIST_PAUSE).await;
    }
    identity.counted = true;
    place::write(&dir.join(IDENTITY), KIND, identity)
}

/// Why a member ends.
enum End {
    Asked,
    Removed,
}

async fn serve(
    config: namespace::Config,
    credential: Credential,
    metrics: exporter::Options,
    dir: &Path,
    mut identity: Identity,
) -> Result<ExitCode> {
    let mut ending = Ending::new()?;
    let exporter = Exporter::bind(&metrics).await?;
    let net = Net::new(&credential, MemoryHub::new(), NetConfig::default())?;
    renewal::follow(net.clone(), vec![dir.join("server.cred")])?;
    let running = namespace::start(config, net.clone()).await.map_err(unopened)?;
    let cluster = credential.identity().cluster;
    let life = async {
        if !identity.counted {
            enlist(net.clone(), &credential, dir, &mut identity).await?;
        }
        let ready = async {
            running.settled(LEADER_WAIT).await;
            life::ready(&format!("namespace of cluster {cluster} at {}", running.endpoint()))?;
            std::future::pending().await
        };
        tokio::select! {
            never = ready => never,
            () = running.removed() => Ok(End::Removed),
        }
    };
    let lived: Result<End> = tokio::select! {
        lived = life => lived,
        () = ending.asked() => Ok(End::Asked),
        () = exporter.serve("namespace", || exporter::namespace(&running, &net)) => Ok(End::Asked),
    };
    running.stop().await;
    match lived? {
        End::Asked => Ok(ExitCode::SUCCESS),
        End::Removed => {
            identity.removed = true;
            place::write(&dir.join(IDENTITY), KIND, &identity)?;
            Ok(identity.say_removed(dir))
        }
    }
}
