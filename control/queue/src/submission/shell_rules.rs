//! The record in a submission of how the job's shell starts.
//!
//! 1. The flags beside `login_shells` have no effect. A shepherd of release 0.4.0 obeys them, so a submission has them all
//!    (`the_record_has_the_form_that_0_4_0_reads`).
//! 2. The arguments of a stored `-b y` job stay single words if its shell was not to read them
//!    (`stored_arguments_stay_single_words`).

use serde::{Deserialize, Serialize};

use super::Spec;

/// See the module's documentation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Default)]
#[serde(default)]
pub struct ShellRules {
    /// The file names of the shells that start the job as a login shell.
    pub login_shells: Vec<String>,
    shell_reads_arguments: bool,
    grid_engine_variables: bool,
    memory_limit_kills_one_process: bool,
    grid_engine_output: bool,
}

impl ShellRules {
    /// The record of a job in a cluster with these login shells. A script for Slurm or PBS gets no login shell.
    pub fn new(spec: &Spec, login_shells: &[String]) -> ShellRules {
        ShellRules {
            login_shells: if spec.is_for_grid_engine() { login_shells.to_vec() } else { Vec::new() },
            shell_reads_arguments: true,
            grid_engine_variables: spec.is_for_grid_engine(),
            memory_limit_kills_one_process: true,
            grid_engine_output: true,
        }
    }
}

/// Gives a stored submission today's shape.
pub(super) fn convert(spec: &mut Spec) {
    if !spec.shell_rules.shell_reads_arguments && spec.command.is_some() && !spec.no_shell {
        for word in &mut spec.args {
            *word = files::shell::quote(word);
        }
        spec.shell_rules.shell_reads_arguments = true;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_record_has_the_form_that_0_4_0_reads() {
        let rules = ShellRules::new(&Spec::default(), &["bash".to_owned()]);
        let spec = serde_json::to_value(Spec { shell_rules: rules, ..Spec::default() }).unwrap();
        let expected = json!({
            "login_shells": ["bash"],
            "shell_reads_arguments": true,
            "grid_engine_variables": true,
            "memory_limit_kills_one_process": true,
            "grid_engine_output": true,
        });
        assert_eq!(spec["compatibility"], expected);
    }

    #[test]
    fn stored_arguments_stay_single_words() {
        let args = ["a b", "$HOME;", "plain"].map(str::to_owned);
        let mut spec = Spec { command: Some("echo".into()), args: args.to_vec(), ..Spec::default() };
        for _ in 0..2 {
            convert(&mut spec);
            assert_eq!(spec.args, ["'a b'", "'$HOME;'", "plain"]);
        }
    }
}
