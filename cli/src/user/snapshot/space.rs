//! `brickyard snapshot space`: shows how much space the deletion of each snapshot would free.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Args;
use files::units;
use serde_json::json;
use wire::meta::volume::SnapshotInfo;

use crate::term::show::{self, Table};
use crate::user::volume::{self, shown};

/// Options of `brickyard snapshot space`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// The volume, or any path in it
    #[arg(value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Print one JSON object instead of text
    #[arg(long)]
    json: bool,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    let (volume, _) = volume::locate_target(&options.dir)?;
    let failure = || format!("cannot measure the snapshots of {}", shown(volume.path()));
    let snapshots = volume.snapshots().with_context(failure)?;
    let space = volume.space().with_context(failure)?;
    let name = |info: &SnapshotInfo| show::path(info.name.as_bytes());
    let frees_bytes = |info: &SnapshotInfo| space.get(&info.id).copied().unwrap_or(0);
    if options.json {
        let as_json = |info: &SnapshotInfo| json!({ "name": name(info), "frees_bytes": frees_bytes(info) });
        let snapshots: Vec<_> = snapshots.iter().map(as_json).collect();
        println!("{:#}", json!({ "snapshots": snapshots }));
    } else {
        let mut table = Table::new(&["snapshot", ">frees"]);
        for info in &snapshots {
            table.row([name(info), units::size(frees_bytes(info))]);
        }
        print!("{table}");
    }
    Ok(ExitCode::SUCCESS)
}
