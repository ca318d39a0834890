//! Commands on their way to the master: `jobs/incoming/cmd.UNIQUE`, each a sealed list.

use std::fs::File;
use std::path::Path;

use files::disk::{Disk, Found};
use files::layout::Layout;
use files::sealed::{self, Kind, MESSAGE_MAX};
use files::{Error, Result, drop_box, shown};
use plan::Command;

use crate::limits::COMMANDS_MAX;
use crate::message::{COMMAND, COMMAND_PREFIX, Commands};
use crate::paths::QueuePaths;

/// Hands commands to the master, durably and in this order.
pub fn hand_in(layout: &Layout, commands: &[Command]) -> Result<()> {
    if commands.is_empty() {
        return Ok(());
    }
    publish(&layout.incoming(), COMMAND, commands)?;
    Disk::default().sync_dir(&layout.incoming())
}

fn publish(dir: &Path, kind: Kind, commands: &[Command]) -> Result<()> {
    let bytes = sealed::seal_json(kind, &commands)?;
    if commands.len() <= COMMANDS_MAX && bytes.len() as u64 <= MESSAGE_MAX {
        return drop_box::send(dir, COMMAND_PREFIX, &bytes, File::sync_all).map(drop);
    }
    if commands.len() == 1 {
        return Err(Error::Config("the command has more than 1 MiB".into()));
    }
    let (first, second) = commands.split_at(commands.len() / 2);
    publish(dir, kind, first).and_then(|()| publish(dir, kind, second))
}

/// The commands in a file. `path` is for the error only.
pub fn decode(file: &Found, path: &Path) -> Result<Vec<Command>> {
    let commands = sealed::open_json::<Commands>(COMMAND, &file.bytes, path)?.into_vec();
    if commands.len() > COMMANDS_MAX {
        return Err(Error::Format {
            path: shown(path),
            reason: format!("it has more than {COMMANDS_MAX} commands"),
        });
    }
    Ok(commands)
}
