//! Runs a group's post-boot script.
//!
//! 1. A script that is being saved runs after that, and as a whole (`tests`: `a_new_script_runs_only_when_it_is_saved`).
//! 2. The node runs a copy, because a shell reads its script while it runs it (`a_save_does_not_change_a_running_script`).

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use files::{Stop, saved};

use crate::inventory::Node;
use crate::{Site, program, records};

const COPY: &str = "var/lib/brickyard-post-boot";
const LOG: &str = "var/log/brickyard-post-boot.log";
/// The time limit of the script, and of the wait for its save.
const LIMIT: Duration = Duration::from_secs(1800);
const PAUSE: Duration = Duration::from_millis(500);

/// The bytes of a script, which need not be UTF-8. `None` if there is none.
fn read_when_saved(path: &Path, stop: &Stop) -> Result<Option<Vec<u8>>> {
    let begun = Instant::now();
    loop {
        match saved::read_lossy(path) {
            Ok(None) => return Ok(None),
            Ok(Some(text)) => {
                let is_that_text = |bytes: &Vec<u8>| {
                    let read = String::from_utf8_lossy(bytes);
                    read.strip_prefix('\u{feff}').unwrap_or(&read) == text
                };
                if let Some(bytes) = records::read(path)?.filter(is_that_text) {
                    return Ok(Some(bytes));
                }
            }
            Err(files::Error::Config(_)) if saved::is_awaited() => {}
            Err(error) => return Err(error.into()),
        }
        stop.wait(PAUSE);
        ensure!(!stop.is_set() && begun.elapsed() < LIMIT, "{} is still being saved", path.display());
    }
}

/// Runs the script of a node's group, if that has one. `sysroot` is the node's root directory.
pub(super) fn run(site: &Site, node: &Node, sysroot: &Path, stop: &Stop) -> Result<()> {
    let Some(script) = read_when_saved(&site.post_boot(&node.group), stop)? else { return Ok(()) };
    let copy = sysroot.join(COPY);
    let dir = copy.parent().unwrap_or(sysroot);
    std::fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
    files::publish(&copy, &script, 0o700)?;
    let mut command = Command::new(copy);
    command.env("BRICKYARD_NODE", &*node.name).env("BRICKYARD_GROUP", &*node.group);
    command.env("BRICKYARD_ROLE", node.role.to_string()).env("BRICKYARD_ROOT", site.root());
    let outcome = program::capture(command, LIMIT);
    let logged = files::publish(&sysroot.join(LOG), outcome.output.as_bytes(), 0o600);
    outcome.check().and_then(|()| Ok(logged?))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::inventory::tests::node;
    use crate::site::tests::site;

    #[test]
    fn a_save_does_not_change_a_running_script() {
        let (dir, site) = site();
        let path = site.post_boot("batch");
        // The script empties its original. Its end lies beyond what the shell has read by then.
        let begin = format!("#!/bin/sh\n: >{}\n#{}\n", path.display(), "-".repeat(100_000));
        let script = [begin.as_bytes(), b"printf 'gr\xfcn' | wc -c\n"].concat();
        files::publish(&path, &script, 0o700).unwrap();
        saved::mark(&path, &script);
        std::fs::create_dir_all(dir.path().join("var/log")).unwrap();
        run(&site, &node(1), dir.path(), &Stop::new()).unwrap();
        assert_eq!(records::text(&dir.path().join(LOG)).unwrap(), "4\n");
    }
}
