//! `brickyard credential list|revoke|renew|new-admin`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use wire::id::{Ino, NodeId};
use wire::map::{ClusterMap, MAX_REVOKED};
use wire::meta::{ClusterReply, ClusterRequest, CredentialInfo, CredentialRequest};
use wire::net::{Credential, Endpoint, Restrictions, Role};

use crate::connect::address::addresses;
use crate::connect::connection::{self, Admin, ClusterOptions};
use crate::dirs::{self, namespace_dir};
use crate::term::show::{self, Table};

/// The shortest beginning of an ID that names a credential.
const SHORTEST_ID: usize = 8;

/// The subcommands.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Show the credentials that the cluster has issued or seen
    List(ClusterOptions),
    /// Revoke a credential, also on open connections
    ///
    /// This cannot be undone. The mounts that use the credential lose their locks, and the data that they have not yet
    /// written.
    Revoke(RevokeOptions),
    /// Make credential files valid for ten years from now
    ///
    /// Run it on the host that has the file. It needs no other credential. A running server or mount uses the
    /// renewed file within seconds.
    Renew(RenewOptions),
    /// Create another administrator's credential, on the host of a namespace server
    NewAdmin(NewAdminOptions),
}

/// Options of `brickyard credential revoke`.
#[derive(Debug, Clone, Args)]
pub struct RevokeOptions {
    /// Its ID as `list` shows it, at least the first 8 digits of that, or a copy of its file
    #[arg(value_name = "CREDENTIAL")]
    pub credential: String,
    /// Revoke it even if running bricks use it; they go offline
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub cluster: ClusterOptions,
}

/// Options of `brickyard credential renew`.
#[derive(Debug, Clone, Args)]
pub struct RenewOptions {
    /// The credential files [default: those in /etc/brickyard, /var/lib/brickyard and /srv/brickyard]
    #[arg(value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Addresses of the namespace servers [default: those in the credential]
    #[arg(long, value_name = "ADDR:PORT,...")]
    pub join: Option<String>,
}

/// Options of `brickyard credential new-admin`.
#[derive(Debug, Clone, Args)]
pub struct NewAdminOptions {
    /// The file to create
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// The namespace server's directory
    #[arg(long, value_name = "DIR", default_value = "/srv/brickyard/namespace")]
    pub dir: PathBuf,
}

/// Runs a subcommand.
///
/// # Errors
/// The request is rejected, or the namespace does not answer.
pub fn run(command: Command) -> Result<ExitCode> {
    connection::runtime()?.block_on(async {
        match command {
            Command::List(options) => list(&options).await,
            Command::Revoke(options) => revoke(&options).await,
            Command::NewAdmin(options) => new_admin(&options).await,
            Command::Renew(options) => {
                let files = if options.files.is_empty() { of_this_host()? } else { options.files };
                for file in &files {
                    let renewed = renew(file, options.join.as_deref()).await;
                    let expires = renewed.with_context(|| format!("cannot renew {}", file.display()))?;
                    println!("{} is valid until {}", file.display(), date(expires));
                }
                Ok(())
            }
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

/// The credential files of an installed host.
fn of_this_host() -> Result<Vec<PathBuf>> {
    let entries = |dir: &Path| files::disk::optional(files::disk::paths(dir)).map(Option::unwrap_or_default);
    let mut dirs = Vec::from(["/etc/brickyard", "/var/lib/brickyard"].map(PathBuf::from));
    for server in entries(Path::new("/srv/brickyard"))?.into_iter().filter(|dir| dir.is_dir()) {
        dirs.extend([server.join("node"), server]);
    }
    let mut found = Vec::new();
    for dir in dirs {
        found.extend(
            entries(&dir)?.into_iter().filter(|file| file.extension().is_some_and(|ending| ending == "cred")),
        );
    }
    ensure!(!found.is_empty(), "this host has no credential in the usual places: give its file");
    Ok(found)
}

async fn ask(admin: &Admin, request: CredentialRequest) -> Result<ClusterReply> {
    admin.cluster(ClusterRequest::Credentials(request)).await
}

pub(crate) async fn registered(admin: &Admin) -> Result<Vec<CredentialInfo>> {
    let mut all: Vec<CredentialInfo> = Vec::new();
    loop {
        match ask(admin, CredentialRequest::List { after: all.last().map(|info| info.node) }).await? {
            ClusterReply::Credentials(page) if page.is_empty() => return Ok(all),
            ClusterReply::Credentials(page) => all.extend(page),
            other => bail!("unexpected reply from the namespace: {other:?}"),
        }
    }
}

fn date(seconds: i64) -> String {
    jiff::Timestamp::from_second(seconds)
        .map_or_else(|_| seconds.to_string(), |at| at.strftime("%F").to_string())
}

/// One line of the list.
struct Row<'a> {
    info: &'a CredentialInfo,
    state: &'static str,
    dir: Option<String>,
}

impl<'a> Row<'a> {
    fn new(info: &'a CredentialInfo, map: &ClusterMap, paths: &BTreeMap<Ino, String>) -> Self {
        let state = match info.expires_s < jiff::Timestamp::now().as_second() {
            _ if map.revoked.contains(&info.node) => "revoked",
            true => "expired",
            false => "valid",
        };
        let path = |dir| paths.get(&dir).cloned().unwrap_or_else(|| format!("(removed, inode {dir})"));
        Row { info, state, dir: info.restrictions.dir.map(path) }
    }

    fn cells(&self) -> [String; 6] {
        let CredentialInfo { node, role, host, expires_s, restrictions } = self.info;
        let flags = [(restrictions.read_only, "read-only"), (restrictions.no_root, "no-root")];
        let flags = flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, name)| name);
        let limits: Vec<&str> = flags.chain(self.dir.as_deref()).collect();
        let host = if host.is_empty() { "-".to_owned() } else { show::path(host.as_bytes()) };
        [node.to_string(), role.to_string(), host, date(*expires_s), self.state.to_owned(), limits.join(", ")]
    }

    fn as_json(&self) -> Value {
        let CredentialInfo { node, role, host, expires_s, restrictions } = self.info;
        let Restrictions { read_only, no_root, .. } = restrictions;
        json!({
            "id": node.to_string(), "role": role.name(), "host": host, "expires": expires_s, "state": self.state,
            "read_only": read_only, "no_root": no_root, "dir": self.dir,
        })
    }
}

async fn list(options: &ClusterOptions) -> Result<()> {
    let admin = Admin::of(options)?;
    let (mut all, map) = (registered(&admin).await?, admin.map().await?);
    all.sort_by(|a, b| (a.role, &a.host).cmp(&(b.role, &b.host)));
    let paths = admin.paths(&all.iter().filter_map(|info| info.restrictions.dir).collect::<Vec<_>>()).await?;
    let rows = all.iter().map(|info| Row::new(info, &map, &paths));
    let unlisted = map.revoked.iter().filter(|node| all.iter().all(|info| info.node != **node));
    let unlisted: Vec<String> = unlisted.map(NodeId::to_string).collect();
    if options.json {
        let rows: Vec<Value> = rows.map(|row| row.as_json()).collect();
        println!("{}", json!({ "credentials": rows, "revoked_unlisted": unlisted }));
        return Ok(());
    }
    let mut table = Table::new(&["id", "role", "host", "expires", "state", "restrictions"]);
    rows.for_each(|row| table.row(row.cells()));
    for node in unlisted {
        table.row([node.as_str(), "-", "-", "-", "revoked"].map(str::to_owned));
    }
    print!("{table}");
    Ok(())
}

/// The node and the role of the credential that the administrator names.
fn identify(text: &str, all: &[CredentialInfo], map: &ClusterMap) -> Result<(NodeId, Role)> {
    if Path::new(text).is_file() {
        let identity = Credential::load(Path::new(text))?.identity();
        ensure!(identity.cluster == map.cluster, "{text} is a credential of another cluster");
        return Ok((identity.node, identity.role));
    }
    ensure!(
        text.len() >= SHORTEST_ID,
        "{text:?} is not a file, and an ID needs at least {SHORTEST_ID} digits"
    );
    let prefix = text.to_ascii_lowercase();
    match all.iter().filter(|info| info.node.to_string().starts_with(&prefix)).collect::<Vec<_>>()[..] {
        [info] => Ok((info.node, info.role)),
        [] => bail!(
            "{text:?} is neither a file nor the ID of a credential; `brickyard credential list` shows the IDs"
        ),
        _ => bail!("several IDs begin with {text}: give more digits"),
    }
}

async fn revoke(options: &RevokeOptions) -> Result<()> {
    let admin = Admin::of(&options.cluster)?;
    let map = admin.map().await?;
    let (node, role) = identify(&options.credential, &registered(&admin).await?, &map)?;
    ensure!(
        node != admin.node(),
        "this command uses that credential: create another with `brickyard credential new-admin`, and give it as \
         --cred"
    );
    ensure!(
        role != Role::Namespace,
        "a namespace server has the authority's key, so revoking its credential would protect nothing; `brickyard \
         namespace remove` takes it out of the cluster"
    );
    let bricks = map.bricks.values().filter(|brick| brick.alive && brick.node == node);
    let bricks: Vec<String> = bricks.map(|brick| brick.id.to_string()).collect();
    ensure!(
        bricks.is_empty() || options.force,
        "that credential is in use by the running bricks with the numbers {}: drain and stop them first, or add --force",
        bricks.join(", ")
    );
    ensure!(
        map.revoked.len() < MAX_REVOKED || map.revoked.contains(&node),
        "the cluster has revoked {MAX_REVOKED} credentials, which is its limit"
    );
    match ask(&admin, CredentialRequest::Revoke(node)).await? {
        ClusterReply::Done if options.cluster.json => println!("{}", json!({ "revoked": node.to_string() })),
        ClusterReply::Done => println!("{role} credential {node} is revoked"),
        other => bail!("unexpected reply from the namespace: {other:?}"),
    }
    Ok(())
}

/// Renews a file, which keeps its owner and mode. Returns the new expiry.
async fn renew(file: &Path, join: Option<&str>) -> Result<i64> {
    let credential = Credential::load(file)?;
    let admin = Admin::new(&credential, join)?;
    let renewed = match ask(&admin, CredentialRequest::Renew(credential.public_key()?)).await? {
        ClusterReply::Certificate(certificate) => credential.with_certificate(&certificate)?,
        other => bail!("unexpected reply from the namespace: {other:?}"),
    };
    let renewed = match join {
        Some(list) => renewed.with_namespaces(addresses(list)?.into_iter().map(Endpoint::Tls).collect()),
        None => match admin.voters().await? {
            // A single server may be known by another address than its own, for example behind NAT.
            voters if voters.len() < 2 => renewed,
            voters => namespace_dir::with_servers(renewed, voters.into_iter().map(Endpoint::Tls)),
        },
    };
    dirs::replace_credential(file, &renewed)?;
    Ok(renewed.holder().expires_s)
}

async fn new_admin(options: &NewAdminOptions) -> Result<()> {
    let file = &options.file;
    ensure!(file.symlink_metadata().is_err(), "{} exists: give a new file", file.display());
    let credential = namespace_dir::new_admin(&options.dir)?;
    // The first request registers the credential. Without that, it could not be listed or revoked.
    registered(&Admin::new(&credential, None)?).await?;
    credential.save(file)?;
    println!("admin credential {} is in {}", credential.identity().node, file.display());
    Ok(())
}
