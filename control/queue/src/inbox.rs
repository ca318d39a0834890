//! Commands on their way to the master: `jobs/incoming/cmd.UNIQUE`, each a sealed list.

use std::fs::File;
use std::path::Path;

use files::disk::{Disk, Found};
use files::layout::Layout;
use files::sealed::{self, Kind, MESSAGE_MAX};
use files::{Error, Result, drop_box, shown, version};
use plan::Command;

use crate::formats;
use crate::limits::COMMANDS_MAX;
use crate::message::{COMMAND, COMMAND_PREFIX, Commands};
use crate::paths::QueuePaths;

/// Hands commands to the master, durably and in this order.
pub fn hand_in(layout: &Layout, commands: &[Command]) -> Result<()> {
    if commands.is_empty() {
        return Ok(());
    }
    let kind = formats::kind_for_version(COMMAND, version::of_cluster(layout.root())?);
    publish(&layout.incoming(), kind, commands)?;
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

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use files::disk;
    use plan::JobId;

    use super::*;
    use crate::testing::cluster;

    #[test]
    fn commands_have_the_format_of_the_cluster_version() {
        for (cluster_version, format) in [(3, 4), (4, 4), (5, 5)] {
            let (_dir, layout) = cluster();
            version::simulate(layout.root(), cluster_version).unwrap();
            hand_in(&layout, &[Command::Clear { job: JobId(1), tasks: None }]).unwrap();
            let name = disk::names(&layout.incoming()).unwrap().remove(0);
            let text = std::fs::read_to_string(layout.incoming().join(name)).unwrap();
            assert!(text.starts_with(&format!("brickyard command {format} ")), "{text}");
        }
    }
}
