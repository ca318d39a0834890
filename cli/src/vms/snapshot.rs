//! `brickyard vm snapshot` and `brickyard vm snapshots`.

use anyhow::Result;
use clap::Args;
use vm::{Client, GuestState, Snapshot};

use super::image::with_progress;
use crate::connect::control_directory::{ControlOptions, print_done};
use crate::term::show::{Table, plain};

/// Options of `brickyard vm snapshot`.
#[derive(Debug, Args)]
pub struct Options {
    name: String,
    /// The snapshot's name [default: the time in UTC]
    snapshot: Option<String>,
    /// Delete this snapshot instead
    #[arg(long, requires = "snapshot")]
    delete: bool,
}

pub(super) fn run(client: &Client, control: &ControlOptions, options: Options) -> Result<()> {
    let Options { name, snapshot, delete } = options;
    if let Some(snapshot) = snapshot.clone().filter(|_| delete) {
        client.delete_snapshot(&name, &snapshot)?;
        return print_done(control, "deleted", &[snapshot]);
    }
    let taken = with_progress(|progress| client.snapshot(&name, snapshot.as_deref(), progress))?;
    if taken.guest == GuestState::Running {
        eprintln!(
            "brickyard: the guest's agent has not answered, so the snapshot lacks what the guest had not synced"
        );
    }
    control.print(&taken, |taken| println!("{name}: snapshot {}", taken.name))
}

pub(super) fn table(snapshots: &[Snapshot]) {
    let mut table = Table::new(&["snapshot", "created", "guest"]);
    for Snapshot { name, created_ms, guest } in snapshots {
        let created =
            jiff::Timestamp::from_millisecond(*created_ms).map_or("-".into(), |time| format!("{time:.0}"));
        table.row([plain(name), created, format!("{guest:?}").to_lowercase()]);
    }
    print!("{table}");
}
