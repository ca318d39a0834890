//! The warnings about Grid Engine's options that a command reads, but that have no effect with it or with other options.

use super::{Options, Tool};

fn warnings<const N: usize>(options: [(&str, bool); N], why: &str) -> Vec<String> {
    let given = options.into_iter().filter(|(_, is_given)| *is_given);
    given.map(|(option, _)| format!("{option} has no effect {why}")).collect()
}

/// For a command line.
pub(super) fn with_tool(tool: Tool, o: &Options) -> Vec<String> {
    match tool {
        Tool::Submit | Tool::Alter => Vec::new(),
        Tool::Remote if o.inherit => {
            let heeded = Options {
                inherit: true,
                no_stdin: o.no_stdin,
                verbose: o.verbose,
                shell: o.shell,
                terminal: o.terminal,
                all_variables: o.all_variables,
                variables: o.variables.clone(),
                binary: o.binary,
                // The command runs in this directory, and at once.
                directory: o.directory.clone().filter(|directory| directory == "."),
                now: o.now,
                warnings: o.warnings.clone(),
                lines: o.lines.clone(),
                ..Options::default()
            };
            warnings([("an option for a new job", *o != heeded)], "with -inherit")
        }
        Tool::Remote => {
            let options = [
                ("-j y", o.join == Some(true)),
                ("-c", o.occasions.is_some()),
                ("-terse", o.terse),
                ("-tc", o.task_limit.is_some()),
            ];
            warnings(options, "on an interactive job")
        }
    }
}

/// For a batch job. `own` leaves out the request files, whose options are meant for many jobs; `all` has them.
pub(crate) fn in_batch_job(own: &Options, all: &Options) -> Vec<String> {
    if all.binary != Some(true) {
        return warnings([("-shell n", own.shell == Some(false))], "without -b y");
    }
    let mut found =
        warnings([("-C", own.prefix.as_ref().is_some_and(|prefix| !prefix.is_empty()))], "with -b y");
    found.extend(warnings([("-S", own.interpreter.is_some() && all.shell == Some(false))], "with -shell n"));
    found
}
