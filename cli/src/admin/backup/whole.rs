//! Restores the backup of a whole mount into a new cluster, whose daemons are running.
//!
//! 1. Only a cluster without files, accounts, images, VMs and services is taken. [`UNFINISHED`] lets an interrupted restore
//!    be repeated.
//! 2. Of the control directory, only what people have made is restored. The state of the old daemons is left out.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use backup::{Monitor, RestoreOptions, RestoreReport, Treatment};
use files::disk::{self, Disk};
use files::layout::Layout;
use nodes::Site;
use nodes::inventory::Inventory;
use trees::Node;
use vm::paths::VmPaths;

use crate::term::errors;
use crate::term::show::counted;

const CONTROL: &str = ".cluster";
/// A file in the control directory.
const UNFINISHED: &str = "restoring";
/// The directories of the control directory whose entries are restored. A new cluster has none in them.
const COLLECTIONS: [&str; 6] = ["images", "vms", "clusters", "services", "nodes/users", "nodes/groups"];
/// The further paths there that are restored.
const OTHERS: [&str; 4] =
    ["accounting", "nodes/authorized_keys", "nodes/image-versions", "nodes/image-programs"];

/// Whether a whole backup is to be restored to the top of a cluster's mount.
pub fn applies(request: &RestoreOptions) -> bool {
    request.path.as_os_str().is_empty() && request.target.join(CONTROL).join("id").exists()
}

fn entries(dir: &Path) -> Result<Vec<String>> {
    Ok(disk::optional(disk::names(dir))?.unwrap_or_default())
}

fn ensure_unused(mount: &Path) -> Result<()> {
    let in_mount = entries(mount)?.into_iter().filter(|name| name != CONTROL).map(|name| mount.join(name));
    let mut found = Vec::from_iter(in_mount);
    for dir in COLLECTIONS.map(|name| mount.join(CONTROL).join(name)) {
        found.extend(entries(&dir)?.iter().filter(|name| !name.starts_with('.')).map(|name| dir.join(name)));
    }
    ensure!(
        found.is_empty(),
        "this cluster is in use, and a restore overwrites nothing: {} exists; give a new path, or a new cluster's mount",
        found[0].display()
    );
    Ok(())
}

/// What becomes of a path of the backup. `present` are the nodes of the new cluster.
fn treatment(path: &Path, stored: &Node, present: &Inventory) -> Treatment {
    let Ok(inner) = path.strip_prefix(CONTROL) else { return Treatment::Restore };
    let mut merged = COLLECTIONS.iter().chain(&["config", "nodes/keys"]).map(Path::new);
    let is_free_node = || {
        let name = inner
            .strip_prefix("nodes")
            .ok()
            .and_then(Path::to_str)
            .and_then(|name| name.strip_suffix(".toml"));
        let text = || std::io::read_to_string(stored.open_for_reading().ok()?).ok();
        name.filter(|name| !name.contains('/'))
            .is_some_and(|name| text().is_some_and(|text| present.has_room_for(name, &text)))
    };
    match merged.find(|dir| inner.starts_with(dir) || dir.starts_with(inner)) {
        Some(dir) if dir.starts_with(inner) => Treatment::Enter,
        Some(_) => Treatment::Restore,
        None if OTHERS.iter().any(|other| inner.starts_with(other)) || is_free_node() => Treatment::Restore,
        None => Treatment::Skip,
    }
}

/// Returns the report, with the VMs that the master has refused among its failures.
pub fn restore(request: &RestoreOptions, monitor: &mut dyn Monitor, is_quiet: bool) -> Result<RestoreReport> {
    let root = request.target.join(CONTROL);
    let site = Site::open(&root)?;
    let mark = root.join(UNFINISHED);
    if !mark.exists() {
        ensure_unused(&request.target)?;
    }
    let present = Inventory::load(&site)?;
    let begin = || Ok(files::access::replace(&mark, b"", 0o600)?);
    let choose = |path: &Path, stored: &Node| treatment(path, stored, &present);
    let mut report = backup::restore_into(request, monitor, &begin, &choose)?;

    let client = vm::Client::new(&root)?;
    let known = BTreeSet::from_iter(client.list()?.into_iter().map(|vm| vm.name));
    let names =
        Vec::from_iter(entries(&Layout::new(&root).vms())?.into_iter().filter(|name| !name.starts_with('.')));
    for name in names.iter().filter(|name| !known.contains(*name)) {
        if let Err(error) =
            client.adopt(name).with_context(|| format!("the VM {name} is restored, but refused"))
        {
            errors::report(&error);
            report.failed += 1;
        }
    }
    Disk::default().remove(&mark)?;
    if !names.is_empty() && !is_quiet {
        println!(
            "{} stopped: `brickyard vm start NAME` starts one",
            counted(names.len(), "VM is", "VMs are")
        );
    }
    Ok(report)
}
