//! The steps of a manual page whose commands a test runs.
//!
//! The words after a block's opening fence, or an HTML comment, mark a step. Other blocks are for the reader only.

use std::path::Path;

use anyhow::{Context, Result, bail};

/// One step of a page.
#[derive(Debug, PartialEq)]
pub enum Step {
    /// A machine and a command, from each line of a block `sh MACHINE...`.
    Run(String, String),
    /// The output of the preceding commands, from a block `text output`.
    Output(String),
    /// A machine, a path and the text to save there, from a block `LANGUAGE MACHINE PATH`.
    Save(String, String, String),
    /// A file and the machines to copy it to, from the comment `copy FILE MACHINE...`.
    Copy(String, Vec<String>),
    /// A machine and a directory that gets an empty disk, from the comment `empty MACHINE DIR`.
    Empty(String, String),
    /// The machines that get a new program, from the comment `program MACHINE...`.
    Program(Vec<String>),
    /// Something that happens to the machines, from the comment `event WORD...`.
    Event(Vec<String>),
    /// The cluster becomes healthy, from the comment `healthy`.
    Healthy,
}

/// The steps of a page, whose path is relative to `docs`.
pub fn steps(name: &str) -> Result<Vec<Step>> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(name);
    let page = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut steps = Vec::new();
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        if let Some(info) = line.strip_prefix("```") {
            let block: Vec<&str> = lines.by_ref().take_while(|line| *line != "```").collect();
            match info.split(' ').collect::<Vec<_>>()[..] {
                ["sh", ref machines @ ..] => steps.extend(machines.iter().flat_map(|machine| {
                    block.iter().map(|line| Step::Run((*machine).to_owned(), (*line).to_owned()))
                })),
                ["text", "output"] => steps.push(Step::Output(block.join("\n"))),
                [_, machine, path] => steps.push(Step::Save(machine.into(), path.into(), block.join("\n"))),
                _ => {}
            }
        } else if let Some(comment) = line.strip_prefix("<!-- ").and_then(|rest| rest.strip_suffix(" -->")) {
            let words: Vec<String> = comment.split(' ').map(str::to_owned).collect();
            steps.push(match words.as_slice() {
                [verb, file, to @ ..] if verb == "copy" => Step::Copy(file.clone(), to.to_vec()),
                [verb, machine, dir] if verb == "empty" => Step::Empty(machine.clone(), dir.clone()),
                [verb, machines @ ..] if verb == "program" => Step::Program(machines.to_vec()),
                [verb, what @ ..] if verb == "event" => Step::Event(what.to_vec()),
                [verb] if verb == "healthy" => Step::Healthy,
                _ => bail!("{name} has an unknown comment: {line}"),
            });
        }
    }
    Ok(steps)
}
