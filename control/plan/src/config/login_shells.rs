//! `login_shells`: the shells that start a job as a login shell.
//!
//! The key belongs into `scheduler.toml`. Release 0.4.0 refuses it there, and has it in a file of its own. That file counts
//! while `scheduler.toml` lacks the key (`the_old_file_counts_while_the_new_key_is_missing`). No program removes it, because a
//! job command of 0.4.0 silently follows other rules without it.

use std::path::Path;

use files::{Result, text_file};
use serde::Deserialize;
use serde::de::IgnoredAny;

/// The file in `config/` in which release 0.4.0 has the key.
pub const OLD_FILE: &str = "compatibility.toml";
/// The shells of a cluster that names none.
pub const DEFAULT: [&str; 5] = ["sh", "bash", "ksh", "csh", "tcsh"];

/// The other keys of that file have no effect.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct OldFile {
    login_shells: Option<Vec<String>>,
    shell_reads_arguments: IgnoredAny,
    grid_engine_variables: IgnoredAny,
    memory_pair_counts_once: IgnoredAny,
    memory_limit_kills_one_process: IgnoredAny,
    grid_engine_output: IgnoredAny,
}

/// The shells that the text of [`OLD_FILE`] names. `dir` is for messages.
pub(super) fn of_old_file(text: &str, dir: &Path) -> Result<Option<Vec<String>>> {
    Ok(text_file::parse::<OldFile>(text, &dir.join(OLD_FILE))?.login_shells)
}

pub(super) fn check(shells: &[String]) -> Result<(), String> {
    match shells.iter().find(|name| !files::names::plain_name(name)) {
        Some(name) => Err(format!("login_shells takes file names such as \"bash\", not {name:?}")),
        None => Ok(()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use files::layout::Layout;
    use files::version;

    use super::*;
    use crate::config::policy;
    use crate::config::settings::{self, InForce};
    use crate::config::testing::parse;

    #[test]
    fn the_old_file_counts_while_the_new_key_is_missing() {
        let old = (OLD_FILE, "login_shells = ['zsh']\ngrid_engine_output = false");
        assert_eq!(parse(&[]).unwrap().login_shells, DEFAULT);
        assert_eq!(parse(&[old]).unwrap().login_shells, ["zsh"]);
        assert!(parse(&[old, (policy::FILE, "login_shells = []")]).unwrap().login_shells.is_empty());
    }

    #[test]
    fn a_mistyped_key_in_the_old_file_is_named() {
        let error = parse(&[(OLD_FILE, "login_shell = []")]).unwrap_err().to_string();
        assert!(error.contains(OLD_FILE) && error.contains("`login_shell`"), "{error}");
    }

    #[test]
    fn a_login_shell_is_named_without_its_directory() {
        let error = parse(&[(policy::FILE, "login_shells = ['/bin/bash']")]).unwrap_err().to_string();
        assert!(error.contains(policy::FILE) && error.contains("/bin/bash"), "{error}");
    }

    #[test]
    fn the_new_key_waits_for_the_finalization() {
        let dir = tempfile::tempdir().unwrap();
        version::simulate(dir.path(), version::PREVIOUS).unwrap();
        files::layout::create(dir.path(), &[settings::create]).unwrap();
        let layout = Layout::new(dir.path());
        InForce::load(&layout).unwrap().accept(&layout).unwrap();
        let path = layout.config().join(policy::FILE);
        std::fs::write(&path, "login_shells = []").unwrap();
        files::saved::mark(&path, b"login_shells = []");
        let held = InForce::load(&layout).unwrap();
        assert_eq!(held.settings.login_shells, DEFAULT);
        assert!(held.mistake.unwrap().to_string().contains("upgrade finalize"));
        version::simulate(dir.path(), version::PROGRAM).unwrap();
        assert!(InForce::load(&layout).unwrap().settings.login_shells.is_empty());
    }
}
