//! `brickyard vm cp`.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use files::names::check_label;
use files::units;
use vm::{Client, GuestPath};

use super::image::{Shown, with_progress_shown};
use crate::connect::control_directory::ControlOptions;
use crate::term::show::plain;

/// Options of `brickyard vm cp`.
#[derive(Debug, Args)]
pub struct Options {
    /// A file or a directory: PATH on this host, or VM:PATH
    source: OsString,
    /// The copy's path, or an existing directory to put it in: VM:PATH, or PATH on this host
    destination: OsString,
    /// How long the guest may take to boot
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = units::parse_nonzero_seconds)]
    timeout: Duration,
    /// Has no effect: a directory is always copied with its content
    #[arg(short, short_alias = 'R', long)]
    recursive: bool,
}

/// `None` for a path on this machine.
fn in_guest(word: &OsStr) -> Result<Option<GuestPath>> {
    let text = word.to_string_lossy();
    match text.split_once(':').filter(|(vm, _)| check_label("VM", vm).is_ok()) {
        None => Ok(None),
        Some((vm, "")) => bail!("give a path after {vm}:"),
        Some(_) if word.to_str().is_none() => bail!("a path in a guest has to be UTF-8"),
        Some((vm, path)) => Ok(Some(GuestPath { vm: vm.to_owned(), path: path.to_owned() })),
    }
}

pub(super) fn run(client: &Client, control: &ControlOptions, options: &Options) -> Result<()> {
    let Options { source, destination, timeout, recursive: _ } = options;
    let (guest, is_upload) = match (in_guest(source)?, in_guest(destination)?) {
        (None, Some(to)) => (to, true),
        (Some(from), None) => (from, false),
        _ => {
            bail!("exactly one of the two paths has to be VM:PATH; write ./a:b for a local name with a colon")
        }
    };
    // Ctrl-C works as usual until the copy begins.
    client.wait_for_run(&guest.vm, *timeout)?;
    let copied = with_progress_shown(Shown::OnTerminal, |progress| match is_upload {
        true => client.copy_in(Path::new(source), &guest, *timeout, progress),
        false => client.copy_out(&guest, Path::new(destination), *timeout, progress),
    })?;
    copied.skipped.iter().for_each(|line| eprintln!("brickyard: not copied: {}", plain(line)));
    control.print(&serde_json::json!({ "bytes": copied.bytes, "skipped": copied.skipped }), |_| {})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_vms_name_before_the_colon_means_a_guest() -> Result<()> {
        for local in ["file", "./a:b", "/tmp/a:b", ":b", "a.txt:b"] {
            assert_eq!(in_guest(local.as_ref())?, None);
        }
        let found = in_guest("db-1:/a:b".as_ref())?;
        assert_eq!(found, Some(GuestPath { vm: "db-1".into(), path: "/a:b".into() }));
        assert!(in_guest("db:".as_ref()).is_err());
        Ok(())
    }
}
