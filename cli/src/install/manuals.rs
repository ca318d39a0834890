//! Manual pages and shell completion, made from the definitions of the commands.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use crate::launch::mount;

/// A path below `share`, and its content.
type File = (String, Vec<u8>);

const COMPLETIONS: [(Shell, &str); 3] = [
    (Shell::Bash, "bash-completion/completions/brickyard"),
    (Shell::Zsh, "zsh/vendor-completions/_brickyard"),
    (Shell::Fish, "fish/vendor_completions.d/brickyard.fish"),
];

pub fn all(definition: clap::Command) -> Result<Vec<File>> {
    let mut definition = definition.disable_help_subcommand(true);
    definition.build();
    let mut files = vec![verbatim(mount::PROGRAM, "8", "mount a Brickyard filesystem", mount::USAGE)];
    add_pages(&definition, &mut files)?;
    for (name, _) in commands::COMMANDS.iter().chain(commands::SLURM_COMMANDS) {
        // The name of the page leaves `qsub.1` to Grid Engine.
        files.push(verbatim(
            &format!("brickyard-{name}"),
            "1",
            "a command of the batch scheduler",
            &help_of(name)?,
        ));
    }
    for (shell, path) in COMPLETIONS {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut definition, "brickyard", &mut script);
        files.push((path.to_owned(), script));
    }
    Ok(files)
}

/// A page for a command, and one for each command below it.
fn add_pages(command: &clap::Command, files: &mut Vec<File>) -> Result<()> {
    let (page, mut text) = (Man::new(command.clone()), Vec::new());
    page.render(&mut text)?;
    files.push((format!("man/man1/{}", page.get_filename()), text));
    command.get_subcommands().filter(|sub| !sub.is_hide_set()).try_for_each(|sub| add_pages(sub, files))
}

/// The scheduler's commands have the syntax of Grid Engine or Slurm, and their own parsers.
fn help_of(name: &str) -> Result<String> {
    let output =
        Command::new("/proc/self/exe").args([name, "--help"]).output().context("cannot start a process")?;
    ensure!(output.status.success() && !output.stdout.is_empty(), "`{name} --help` has failed");
    Ok(String::from_utf8(output.stdout)?)
}

/// A page that shows a help text as it is.
fn verbatim(name: &str, section: &str, summary: &str, help: &str) -> File {
    let mut page = Roff::new();
    page.control("TH", [name, section]).control("SH", ["NAME"]).text([roman(format!("{name} - {summary}"))]);
    page.control("SH", ["DESCRIPTION"]).control("nf", []);
    for line in help.lines() {
        page.text([roman(line)]);
    }
    page.control("fi", []).control("SH", ["SEE ALSO"]).text([roman("brickyard(1)")]);
    (format!("man/man{section}/{name}.{section}"), page.render().into_bytes())
}
