//! `brickyard namespace restore`: turns a backup into the directory of a single namespace server, or into the missing parts
//! of the data directory of `brickyard up`.
//!
//! 1. Nothing is overwritten, and nothing is created from a damaged backup or beside a namespace that still runs
//!    (`tests`: `the_backup_page_is_true`, `up_is_restored_from_its_backup`).
//! 2. The parts are built in `DIR/restoring`, and the one that lets a server start is moved into place last.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use serde_json::json;
use wire::id::NodeId;
use wire::net::pki::random_id;
use wire::net::{Credential, Endpoint, Role};

use super::{Verified, destination};
use crate::connect::address::{listen_address, reachable};
use crate::connect::connection::Admin;
use crate::dirs::{self, namespace_dir, up_dir};
use crate::term::progress::ProgressLine;
use crate::term::show::plain;

/// The directory in which the parts are built.
const STAGING: &str = "restoring";

/// Options of `brickyard namespace restore`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// A backup, or a directory of backups for the newest one
    #[arg(value_name = "BACKUP")]
    backup: PathBuf,
    /// Empty or new directory for the server; for `brickyard up`, its data directory without namespace/
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Address and port of the restored server [default: those of the server that made the backup]
    #[arg(long, value_name = "ADDR:PORT", value_parser = listen_address)]
    listen: Option<SocketAddr>,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

/// Restores a backup, and prints the next step.
pub async fn run(options: &Options) -> Result<()> {
    dirs::ensure_usable(&options.dir).context("--dir")?;
    let backup = Verified::read(&destination::select(&options.backup)?)?;
    let shown = options.dir.display();
    let (listen, problems, next) = match &backup.contents.header.up_identity {
        Some(identity) => {
            ensure!(
                options.listen.is_none(),
                "this is a backup of `brickyard up`: give --listen to that command"
            );
            let problems = restore_up(&backup, identity, &options.dir)?;
            (None, problems, format!("start it:  brickyard up --data {shown} --mount MNT"))
        }
        None => {
            let former = former_servers(&backup)?;
            let listen = options.listen.or_else(|| former.first().and_then(Endpoint::address));
            let listen = reachable(listen.context("the backup names no address: give --listen")?)?;
            ensure_none_runs(&backup, &former).await?;
            let problems = restore_server(&backup, listen, &options.dir)?;
            let mut next = format!("start it at {listen}:  brickyard namespace --dir {shown}");
            if !former.contains(&Endpoint::Tls(listen)) {
                next += &format!(
                    "\nthen start each brick once with --join {listen}, and mount from that address"
                );
            }
            (Some(listen), problems, next)
        }
    };
    if options.json {
        let mut value = backup.as_json();
        value["listen"] = json!(listen.map(|listen| listen.to_string()));
        value["problems"] = json!(problems);
        println!("{value}");
        return Ok(());
    }
    println!("restored {} to {shown}: {}\n{next}", backup.path.display(), backup.as_text());
    if let Some(first) = problems.first() {
        println!(
            "the namespace was inconsistent at the backup ({}): run `brickyard check` when it serves",
            plain(first)
        );
    }
    Ok(())
}

fn former_servers(backup: &Verified) -> Result<Vec<Endpoint>> {
    backup.contents.header.servers.iter().map(|server| Ok(server.parse()?)).collect()
}

fn issue(backup: &Verified, role: Role, servers: Vec<Endpoint>) -> Result<Credential> {
    Ok(backup.authority.issue(role, NodeId(random_id()?))?.with_namespaces(servers))
}

/// Two namespaces of one cluster would each free the files of the other.
async fn ensure_none_runs(backup: &Verified, servers: &[Endpoint]) -> Result<()> {
    let quorum = Admin::new(&issue(backup, Role::Admin, servers.to_vec())?, None)?.quorum().await;
    if let Some(server) = quorum.members().iter().find(|server| quorum.own_answer(server).is_some()) {
        bail!(
            "a namespace server of this cluster still runs at {}: stop all of them first; if its state is intact, \
             `brickyard namespace recover` loses less than a restore",
            server.endpoint
        );
    }
    Ok(())
}

fn restore_server(backup: &Verified, listen: SocketAddr, dir: &Path) -> Result<Vec<String>> {
    if let Some(what) = dirs::foreign_entry(dir, &["lock", STAGING])? {
        bail!(
            "{} is not empty ({what} is in it): move its content away, or give another directory",
            dir.display()
        );
    }
    let staging = Staging::new(dir)?;
    let problems = staging.restore_state(backup, namespace_dir::STATE)?;
    backup.authority.save(&staging.path.join("ca.pem"))?;
    for (role, name) in [(Role::Admin, "admin.cred"), (Role::Namespace, "server.cred")] {
        issue(backup, role, vec![Endpoint::Tls(listen)])?.save(&staging.path.join(name))?;
    }
    let identity = namespace_dir::Identity {
        cluster: backup.contents.map.cluster.to_string(),
        listen,
        replicas: backup.contents.map.replicas,
        bricks: 0,
        member: Some(namespace_dir::new_server_id()?),
        joined: false,
        counted: true,
        removed: false,
    };
    dirs::write(&staging.path.join(namespace_dir::IDENTITY), namespace_dir::KIND, &identity)?;
    staging.publish(&[
        namespace_dir::STATE,
        "ca.pem",
        "admin.cred",
        "server.cred",
        namespace_dir::IDENTITY,
    ])?;
    Ok(problems)
}

/// `up` issues a missing `admin.cred` itself.
fn restore_up(backup: &Verified, identity: &str, dir: &Path) -> Result<Vec<String>> {
    let (shown, cluster) = (dir.display(), backup.contents.map.cluster.to_string());
    ensure!(
        !namespace_dir::holds_server(dir),
        "{shown} holds a namespace server, and this is a backup of `brickyard up`"
    );
    if let Some(other) = up_dir::cluster_of(dir)?.filter(|found| *found != cluster) {
        bail!("{shown} holds cluster {other}, and the backup is of cluster {cluster}");
    }
    let staging = Staging::new(dir)?;
    ensure!(!dir.join("namespace").exists(), "{shown}/namespace exists: move it away first");
    let problems = staging.restore_state(backup, "namespace")?;
    backup.authority.save(&staging.path.join("ca.pem"))?;
    dirs::publish(&staging.path.join("cluster.json"), identity.as_bytes())?;
    let mut missing = vec!["ca.pem", "cluster.json", "namespace"];
    missing.retain(|name| !dir.join(name).exists());
    staging.publish(&missing)?;
    Ok(problems)
}

/// The staging directory in a locked data directory. Dropping it removes what was not published.
struct Staging<'a> {
    dir: &'a Path,
    path: PathBuf,
    _lock: File,
}

impl<'a> Staging<'a> {
    fn new(dir: &'a Path) -> Result<Self> {
        dirs::create_durably(dir)?;
        let (lock, path) = (dirs::lock(&dir.join("lock"))?, dir.join(STAGING));
        if path.exists() {
            fs::remove_dir_all(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
        dirs::create(&path)?;
        Ok(Self { dir, path, _lock: lock })
    }

    fn restore_state(&self, backup: &Verified, name: &str) -> Result<Vec<String>> {
        let line = ProgressLine::new("restoring");
        namespace::backup::restore(&backup.path, &backup.contents, &self.path.join(name), &mut |bytes| {
            line.show(bytes)
        })
        .with_context(|| format!("cannot restore {} to {}", backup.path.display(), self.dir.display()))
    }

    /// Moves the parts into the data directory, durably and in order.
    fn publish(self, names: &[&str]) -> Result<()> {
        for name in names {
            let path = self.dir.join(name);
            let moved =
                fs::rename(self.path.join(name), &path).and_then(|()| File::open(self.dir)?.sync_all());
            moved.with_context(|| format!("cannot create {}", path.display()))?;
        }
        Ok(())
    }
}

impl Drop for Staging<'_> {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            eprintln!("brickyard: cannot remove {}: {error}", self.path.display());
        }
    }
}
