//! Everything that is known of the cluster at one moment.

use std::path::{Path, PathBuf};
use std::time::Duration;

use monitor::overview::Overview;
use monitor::usage::{Follower, Usage};
use queue::masters::Status as Masters;
use vm::image::Image;

use crate::load::Load;
use crate::probe::{Probe, Seen};
use crate::storage::Storage;

/// The pauses between two reads of what alerts depend on, of the larger lists, and of what changes slowly.
const FAST: Duration = Duration::from_secs(2);
const MEDIUM: Duration = Duration::from_secs(3);
const SLOW: Duration = Duration::from_secs(10);
/// A mount reports every 2 s, and the first page loads every second. With this pause, a busy job is shown within 5 s.
const LOAD_PAUSE: Duration = Duration::from_secs(1);

/// Asks the leader for the load. It must return within a few seconds.
pub type ReadLoad = Box<dyn FnMut() -> Result<Load, String> + Send>;

/// Asks the namespace. It must return within a few seconds.
pub type ReadStorage = Box<dyn FnMut() -> Result<Storage, String> + Send>;

/// The free bytes and the capacity that the mount reports.
#[derive(Debug, Clone, Copy)]
pub struct Space {
    /// Free bytes.
    pub free: u64,
    /// All bytes.
    pub total: u64,
}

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

/// Each part can be missing or old by itself.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    /// Empty without a credential.
    pub storage: Seen<Storage>,
    /// Empty without a credential.
    pub load: Seen<Load>,
    /// Fails if the mount does.
    pub mount: Seen<Space>,
    /// The masters.
    pub masters: Seen<Masters>,
    /// Queues, hosts and jobs.
    pub scheduler: Seen<Overview>,
    /// The services.
    pub services: Seen<Vec<services::status::Status>>,
    /// The virtual machines.
    pub vms: Seen<Vec<vm::Status>>,
    /// The images.
    pub images: Seen<Vec<PublicImage>>,
    /// The finished jobs.
    pub usage: Seen<Usage>,
}

/// Reads the control directory's id, and the free space.
///
/// # Errors
/// The filesystem is not mounted, or does not work.
pub fn read_mount(root: &Path) -> Result<Space, String> {
    files::layout::Layout::new(root).cluster_id().map_err(|error| error.to_string())?;
    let space = rustix::fs::statvfs(root).map_err(|error| format!("{}: {error}", root.display()))?;
    Ok(Space { free: space.f_bavail * space.f_frsize, total: space.f_blocks * space.f_frsize })
}

/// An open [`Image`] would keep the mount busy.
fn read_images(root: &Path) -> files::Result<Vec<PublicImage>> {
    let public =
        |image: Image| PublicImage { name: image.name, owner: image.owner, description: image.description };
    Ok(vm::image::list(root)?.0.into_iter().filter(|image| image.public).map(public).collect())
}

/// While no leader answers, the pages show the bricks and chains as they were.
fn with_last_data(mut read: ReadStorage) -> impl FnMut() -> Result<Storage, String> {
    let mut last = None;
    move || {
        let storage = read()?;
        last = storage.data.or(last.take());
        Ok(Storage { data: last.clone(), ..storage })
    }
}

/// The probes of one cluster.
#[derive(Debug)]
pub struct Observer {
    /// The control directory.
    pub root: PathBuf,
    storage: Option<Probe<Storage>>,
    load: Option<Probe<Load>>,
    mount: Probe<Space>,
    masters: Probe<Masters>,
    scheduler: Probe<Overview>,
    services: Probe<Vec<services::status::Status>>,
    vms: Probe<Vec<vm::Status>>,
    images: Probe<Vec<PublicImage>>,
    usage: Probe<Usage>,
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
        let mut accounting = Follower::default();
        Ok(Observer {
            root: root.to_owned(),
            storage: storage.map(|read| Probe::start("storage", FAST, with_last_data(read))).transpose()?,
            load: load.map(|read| Probe::start("load", LOAD_PAUSE, read)).transpose()?,
            mount: probe(("mount", FAST), root, read_mount)?,
            masters: probe(("masters", FAST), root, queue::masters::status)?,
            scheduler: probe(("scheduler", MEDIUM), root, Overview::load)?,
            services: probe(("services", FAST), root, services::status::list)?,
            vms: probe(("vms", MEDIUM), root, |root| vm::Client::new(root)?.list())?,
            images: probe(("images", SLOW), root, read_images)?,
            usage: probe(("usage", SLOW), root, move |root| accounting.read(root, monitor::now_s()))?,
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
            load: self.load.as_ref().map(Probe::seen).unwrap_or_default(),
            mount: self.mount.seen(),
            masters: self.masters.seen(),
            scheduler: self.scheduler.seen(),
            services: self.services.seen(),
            vms: self.vms.seen(),
            images: self.images.seen(),
            usage: self.usage.seen(),
        }
    }
}
