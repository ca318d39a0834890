//! The probes that keep an observation of the cluster current.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use health::backups::{self, Backup};
use health::observation::{Outage, Space, read_mount, read_vms};
use health::{Observation, Seen};
use monitor::overview::Overview;
use parking_lot::Mutex;
use queue::masters::Status as Masters;
use vm::image::Image;
use wire::meta::ClusterStatus;
use wire::net::Endpoint;

use crate::load::Load;
use crate::probe::Probe;

/// The pauses between two reads of what alerts depend on, of the larger lists, and of what changes slowly.
const FAST: Duration = Duration::from_secs(2);
const MEDIUM: Duration = Duration::from_secs(3);
const SLOW: Duration = Duration::from_secs(10);
/// A mount reports every 2 s, and the first page loads every second. With this pause, a busy job is shown within 5 s.
const LOAD_PAUSE: Duration = Duration::from_secs(1);

/// Asks the leader for the load. It must return within a few seconds.
pub type ReadLoad = Box<dyn FnMut() -> Result<Load, String> + Send>;

/// Asks the namespace. It must return within a few seconds.
pub type ReadStorage = Box<dyn FnMut() -> Result<ClusterStatus, Outage> + Send>;

/// An image that every user can read.
#[derive(Debug)]
pub struct PublicImage {
    /// Its name.
    pub name: String,
    /// Its owner.
    pub owner: String,
    /// What it holds.
    pub description: vm::image::Description,
}

/// An open [`Image`] would keep the mount busy.
fn read_images(root: &Path) -> files::Result<Vec<PublicImage>> {
    let public =
        |image: Image| PublicImage { name: image.name, owner: image.owner, description: image.description };
    Ok(vm::image::list(root)?.0.into_iter().filter(|image| image.public).map(public).collect())
}

/// The probes of one cluster.
#[derive(Debug)]
pub struct Observer {
    /// The control directory.
    pub root: PathBuf,
    storage: Option<Probe<ClusterStatus>>,
    silent_servers: Arc<Mutex<Vec<Endpoint>>>,
    load: Option<Probe<Load>>,
    mount: Probe<Space>,
    masters: Probe<Masters>,
    scheduler: Probe<Overview>,
    services: Probe<Vec<services::status::Status>>,
    vms: Probe<Vec<vm::Status>>,
    images: Probe<Vec<PublicImage>>,
    backups: Probe<Vec<Backup>>,
}

impl Observer {
    /// # Errors
    /// The process can have no more threads.
    pub fn start(
        root: &Path,
        storage: Option<ReadStorage>,
        load: Option<ReadLoad>,
    ) -> std::io::Result<Observer> {
        fn probe<T: Send + Sync + 'static, E: ToString>(
            (name, period): (&str, Duration),
            root: &Path,
            mut read: impl FnMut(&Path) -> Result<T, E> + Send + 'static,
        ) -> std::io::Result<Probe<T>> {
            let root = root.to_owned();
            Probe::start(name, period, move || read(&root))
        }
        let silent_servers = Arc::<Mutex<Vec<Endpoint>>>::default();
        let watch = |mut read: ReadStorage| {
            let silent = silent_servers.clone();
            Probe::start("storage", FAST, move || {
                read().map_err(|outage| {
                    *silent.lock() = outage.silent;
                    outage.why
                })
            })
        };
        Ok(Observer {
            root: root.to_owned(),
            storage: storage.map(watch).transpose()?,
            silent_servers,
            load: load.map(|read| Probe::start("load", LOAD_PAUSE, read)).transpose()?,
            mount: probe(("mount", FAST), root, read_mount)?,
            masters: probe(("masters", FAST), root, queue::masters::status)?,
            scheduler: probe(("scheduler", MEDIUM), root, Overview::load)?,
            services: probe(("services", FAST), root, services::status::list)?,
            vms: probe(("vms", MEDIUM), root, read_vms)?,
            images: probe(("images", SLOW), root, read_images)?,
            backups: probe(("backups", SLOW), root, backups::list)?,
        })
    }

    /// Whether the program has a credential for the namespace.
    #[must_use]
    pub fn watches_storage(&self) -> bool {
        self.storage.is_some()
    }

    /// It does not wait.
    #[must_use]
    pub fn observe(&self) -> Observation {
        Observation {
            storage: self.storage.as_ref().map(Probe::seen).unwrap_or_default(),
            mount_point: self.root.parent().unwrap_or(&self.root).to_owned(),
            silent_servers: self.silent_servers.lock().clone(),
            mount: self.mount.seen(),
            masters: self.masters.seen(),
            scheduler: self.scheduler.seen(),
            services: self.services.seen(),
            vms: self.vms.seen(),
            backups: self.backups.seen(),
        }
    }

    /// Empty without a credential.
    pub(crate) fn load(&self) -> Seen<Load> {
        self.load.as_ref().map(Probe::seen).unwrap_or_default()
    }

    pub(crate) fn images(&self) -> Seen<Vec<PublicImage>> {
        self.images.seen()
    }
}
