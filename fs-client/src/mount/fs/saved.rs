//! Passes the kernel's handles, and what else the mount knows beyond its caches, to a successor process.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use wire::id::Ino;
use wire::meta::Attr;
use wire::meta::load::IoCounts;
use wire::version::REMOVAL_NEWS;

use super::Adapter;
use crate::client::{Client, Contact, Frozen, InUse, SavedClient, is_virtual};
use crate::config::MountConfig;
use crate::mount::changes::{self, SavedWatch, WatchHandle};
use crate::mount::dir::{DirHandle, SavedDir};
use crate::mount::handles::SavedHandles;
use crate::mount::kernel::{Notifier, Operation, Request};
use crate::mount::load::Task;
use crate::mount::locks::guards::{self, SavedTrees};
use crate::mount::root::Root;
use crate::mount::volume::{ControlHandle, SavedControl};
use crate::saved::{Attachments, HandoverError, Span, entry};

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::mount) struct SavedAdapter {
    client: SavedClient,
    root: Root,
    /// Indexes of [`InUse::files`].
    files: SavedHandles<usize>,
    dirs: SavedHandles<SavedDir>,
    watches: SavedHandles<SavedWatch>,
    controls: SavedHandles<SavedControl>,
    process_trees: SavedTrees,
    /// This and the next are empty lists, which 0.4.0 requires.
    by_name: Vec<(u32, Ino)>,
    removed: Span,
    shared_memory: Vec<Ino>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    held: Vec<Ino>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    job_totals: Vec<(Task, IoCounts)>,
    /// Absent as long as the successor can be of 0.4.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    places: Option<Span>,
}

/// See [`Handler::is_open_ended`](crate::mount::kernel::Handler::is_open_ended).
pub(super) fn is_open_ended(request: &Request<'_>) -> bool {
    match request.operation {
        Operation::SetLock { wait, .. } => wait,
        Operation::Read { .. } => changes::watched(request.node).is_some(),
        Operation::GetXattr { name, .. } => name == guards::WAIT,
        _ => false,
    }
}

impl Adapter {
    /// Makes the kernel poll the open watches again, which starts the search for their events in this process.
    pub(in crate::mount) fn wake_pollers(&self, kernel: &Notifier) {
        self.watches.all().iter().filter_map(|watch| watch.poller()).for_each(|poller| kernel.wake(poller));
    }

    pub(in crate::mount) fn save(
        &self,
        client: &Frozen<'_>,
        attachments: &mut Attachments,
    ) -> Result<SavedAdapter, HandoverError> {
        let Adapter {
            root,
            files,
            dirs,
            watches,
            controls,
            process_trees,
            shared_memory,
            load,
            // Its loans have ended, and its holds have not.
            lent,
            // The successor has these from its options and from the connection.
            client: _,
            syncs_writes: _,
            maps_direct: _,
            ending: _,
            interrupts: _,
            handovers: _,
            // The successor has the limits from the map.
            io_limits: _,
            // Without it, the kernel repeats its lookups.
            lookups: _,
            // Caches.
            same_call: _,
            pages: _,
            kernel: _,
            lock_order: _,
        } = self;
        let (process_trees, guards) = process_trees.save(attachments)?;
        let mut in_use = InUse { files: Vec::new(), guards };
        let files = files.save(|file| {
            in_use.files.push(file.clone());
            in_use.files.len() - 1
        });
        let has_places = self.client.map().version() >= REMOVAL_NEWS;
        Ok(SavedAdapter {
            client: client.save(&in_use, attachments)?,
            root: *root,
            files,
            dirs: dirs.save(|dir| dir.save()),
            watches: watches.save(|watch| watch.save(attachments)),
            controls: controls.save(|control| control.save(attachments)),
            process_trees,
            by_name: Vec::new(),
            removed: attachments.encode(&Vec::<Attr>::new())?,
            shared_memory: shared_memory.save(),
            held: lent.held.all(),
            job_totals: load.save(),
            places: has_places.then(|| attachments.encode(&lent.save_places())).transpose()?,
        })
    }

    pub(in crate::mount) async fn restore(
        (saved, attachments): (SavedAdapter, &Attachments),
        contact: Contact,
        config: &MountConfig,
        deadline: tokio::time::Instant,
    ) -> Result<Adapter, HandoverError> {
        let SavedAdapter {
            client,
            root,
            files,
            dirs,
            watches,
            controls,
            process_trees,
            by_name: _,
            removed: _,
            shared_memory,
            held,
            job_totals,
            places,
        } = saved;
        let (client, in_use) = Client::restore(contact, client, attachments, deadline).await?;
        let adapter = Adapter::new(client.clone(), root, config);
        adapter
            .lent
            .inherit(places.map(|places| attachments.decode(places)).transpose()?.unwrap_or_default());
        adapter.lent.held.hold(held);
        adapter.load.restore(job_totals);
        adapter.files.restore(files, |index| entry(&in_use.files, index).cloned())?;
        // The pages of a snapshot's file need no care.
        adapter
            .files
            .all()
            .iter()
            .filter(|file| !is_virtual(file.ino()))
            .for_each(|file| adapter.pages.adopt(&file.inode));
        adapter.dirs.restore(dirs, |dir| Ok(Arc::new(DirHandle::restore(&client, &dir))))?;
        adapter.watches.restore(watches, |watch| WatchHandle::restore(&watch, attachments).map(Arc::new))?;
        adapter
            .controls
            .restore(controls, |control| ControlHandle::restore(&control, attachments).map(Arc::new))?;
        adapter.process_trees.restore(process_trees, &in_use.guards, attachments)?;
        shared_memory.into_iter().for_each(|ino| adapter.shared_memory.add(ino, &adapter.files));
        Ok(adapter)
    }
}
