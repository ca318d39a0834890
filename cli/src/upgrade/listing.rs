//! Everything that has a version: the filesystem's processes, the daemons of the control directory, and system images.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use files::layout::Layout;
use files::names::{HostNames, hostname, same_host};
use files::version;
use nodes::image::Program;
use nodes::{Site, inventory, presence};
use queue::view::HostState;
use serde_json::{Value, json};
use wire::meta::{Process, ProcessVersion, Versions};
use wire::version::{PROTOCOL_VERSION, release_of};

use super::versions;
use crate::connect::connection::Admin;
use crate::term::show::plain;

const _: () = assert!(version::PROGRAM == PROTOCOL_VERSION, "the crate `files` has a copy of this number");

/// The option that names the control directory.
#[derive(Debug, Clone, Args)]
pub struct RootOption {
    /// Control directory, MNT/.cluster [default: the one that qsub would use, if it is in this cluster]
    #[arg(long, value_name = "DIR")]
    pub root: Option<PathBuf>,
}

/// How an entry bears on a finalization.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A namespace server or a live brick. It is never overridden.
    Server,
    /// `--force` evicts it.
    Mount,
    /// A master, an agent or a node daemon. `--force` overrides it.
    Daemon,
    /// An image that nodes are to boot. `--force` overrides it.
    Image,
    /// A process that does not run.
    Down,
}

/// A process or an image.
#[derive(Debug, Clone)]
pub struct Entry {
    pub kind: Kind,
    /// Such as `brick 3 on disk1`.
    pub name: String,
    pub version: Option<u16>,
    pub host: Option<String>,
    /// A server's address.
    pub address: Option<IpAddr>,
    fields: Value,
}

impl Entry {
    fn new(kind: Kind, name: String, version: Option<u16>, fields: Value) -> Entry {
        let host = fields["host"].as_str().map(str::to_owned);
        Entry { kind, name, version, host, address: None, fields }
    }

    pub fn of_filesystem(ProcessVersion { process, version }: &ProcessVersion) -> Entry {
        let (kind, fields) = match process {
            Process::Namespace { id, endpoint, leads } => (
                Kind::Server,
                json!({ "kind": "namespace", "id": id, "address": versions::address(endpoint), "leads": leads }),
            ),
            Process::Brick { id, host, alive } => (
                if *alive { Kind::Server } else { Kind::Down },
                json!({ "kind": "brick", "id": id.0, "host": host, "alive": alive }),
            ),
            Process::Mount { session, host, path } => {
                (Kind::Mount, json!({ "kind": "mount", "session": session.0, "host": host, "mount": path }))
            }
        };
        Entry::new(kind, versions::name(process), *version, fields)
    }

    fn of_daemon((kind, noun): (&str, &str), host: &str, stated: Option<u16>, is_alive: bool) -> Entry {
        let name = format!("{noun} on {}{}", plain(host), if is_alive { "" } else { " (down)" });
        let fields = json!({ "kind": kind, "host": host, "alive": is_alive });
        let version = stated.unwrap_or(version::UNSTATED);
        Entry::new(if is_alive { Kind::Daemon } else { Kind::Down }, name, Some(version), fields)
    }

    /// Whether it prevents a finalization.
    pub fn blocks(&self) -> bool {
        self.kind != Kind::Down && self.version < Some(PROTOCOL_VERSION)
    }

    /// A clause such as `brick 3 on disk1 runs 0.4.0, protocol 5`.
    pub fn with_version(&self) -> String {
        let verb = match (self.version, self.kind) {
            (None, _) => return format!("{} has not reported its version", self.name),
            (_, Kind::Image) => "contains",
            (_, Kind::Down) => "last ran",
            _ => "runs",
        };
        format!("{} {verb} {}", self.name, versions::describe(self.version))
    }

    pub fn as_json(&self) -> Value {
        let mut fields = self.fields.clone();
        fields["protocol"] = json!(self.version);
        fields["release"] = json!(self.version.and_then(release_of));
        fields
    }
}

/// The versions in a cluster.
#[derive(Debug)]
pub struct Listing {
    /// The cluster version.
    pub cluster: u16,
    pub entries: Vec<Entry>,
    /// The control directory that was checked.
    pub root: Option<PathBuf>,
}

impl Listing {
    /// Adds the control directory's entries to the leader's.
    pub async fn complete(admin: &Admin, versions: &Versions, root: Option<&Path>) -> Result<Listing> {
        let (map, mut entries) = (admin.map().await?, Vec::new());
        for process in &versions.processes {
            let endpoint = match &process.process {
                Process::Namespace { endpoint, .. } => Some(endpoint),
                Process::Brick { id, .. } => map.endpoint_of(*id),
                Process::Mount { .. } => None,
            };
            let address = endpoint.and_then(|endpoint| endpoint.address()).map(|address| address.ip());
            entries.push(Entry { address, ..Entry::of_filesystem(process) });
        }
        let root = root.map(Path::to_owned).or_else(|| default_root(versions));
        if let Some(root) = &root {
            entries.extend(scheduler(root)?);
            entries.extend(nodes(root)?);
        }
        Ok(Listing { cluster: versions.cluster, entries, root })
    }

    /// Prints a report, with the control directory that was checked.
    pub fn print_json(&self, mut report: Value) {
        report["control_directory"] = json!(self.root.as_ref().map(|root| root.to_string_lossy()));
        println!("{report}");
    }

    /// Says so if the listing has only the filesystem's processes.
    pub fn note_if_unchecked(&self) {
        if self.root.is_none() {
            println!(
                "No control directory was checked, so the versions of masters, agents, node daemons and system images are \
                 unknown. If the cluster has a scheduler, give --root MNT/.cluster."
            );
        }
    }

    pub fn blockers(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| entry.blocks())
    }
}

/// This machine may have mounts of other clusters, or none.
fn default_root(versions: &Versions) -> Option<PathBuf> {
    let (root, here) = (commands::control_directory().ok()?, hostname());
    let contains_root = |entry: &ProcessVersion| matches!(&entry.process, Process::Mount { host, path, .. } if same_host(host, &here) && root.starts_with(path));
    versions.processes.iter().any(contains_root).then(|| root.clone())
}

fn scheduler(root: &Path) -> Result<Vec<Entry>> {
    let (layout, mut entries) = (Layout::new(root), Vec::new());
    layout.cluster_id()?;
    for (process, version) in queue::masters::processes(&layout)? {
        let mut entry = Entry::of_daemon(("master", "master"), &process.host, Some(version), true);
        entry.fields["pid"] = json!(process.pid);
        entries.push(entry);
    }
    let queue = queue::recover::view(&layout)?.queue;
    for host in HostNames::of_agents(&layout)?.iter() {
        let status = match queue::heartbeat::read(&layout, host) {
            // A status is not synced, so a crash of its host can damage it.
            Err(files::Error::Format { .. }) => None,
            other => other?,
        };
        entries.extend(status.map(|status| {
            let is_up = HostState::of(host, &status, &queue) == HostState::Up;
            Entry::of_daemon(("agent", "agent"), host, status.protocol, is_up)
        }));
    }
    Ok(entries)
}

fn nodes(root: &Path) -> Result<Vec<Entry>> {
    if !files::layout::exists(&root.join("nodes"))? {
        return Ok(Vec::new());
    }
    let (site, mut entries) = (Site::open(root)?, Vec::new());
    for (host, boot) in presence::all(&site)? {
        let is_running = presence::is_running(&site, &host)?;
        entries.push(Entry::of_daemon(("node", "node daemon"), &host, boot.protocol, is_running));
    }
    for (image, nodes) in inventory::assigned_images(&site)? {
        if let Some(program) = Program::of(&site, &image)? {
            let fields = json!({ "kind": "image", "image": image, "nodes": nodes });
            entries.push(Entry::new(
                Kind::Image,
                format!("system image {image}"),
                Some(program.protocol),
                fields,
            ));
        }
    }
    Ok(entries)
}
