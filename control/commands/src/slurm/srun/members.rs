//! The members of a step. Each has its own options and command, and runs in one component of the job. A `:` separates them
//! on the command line. Their tasks are numbered through, and form one MPI program.

use plan::steps;

use super::args::{self, Args};
use super::job::Job;
use super::layout::Shape;
use crate::Failure;
use crate::job::options::getopt::{self, Given};
use crate::job::options::slurm::OPTIONS;

/// A member has these options from the one before, unless it has its own.
const INHERITED: [&str; 6] = ["chdir", "error", "export", "input", "open-mode", "output"];

/// The part of a command line for one member.
#[derive(Debug, Clone)]
pub(super) struct Written {
    pub given: Vec<Given>,
    pub words: Vec<String>,
}

/// Splits a command line. A member without a command has that of the next.
pub(super) fn parse(mut args: Vec<String>) -> Result<Vec<Written>, String> {
    let known = args::known(OPTIONS);
    let mut all: Vec<Written> = Vec::new();
    while all.is_empty() || !args.is_empty() {
        let (own, mut words) = getopt::parse(&[&known], args, true)?;
        let colon = words.iter().position(|word| word == ":").filter(|at| at + 1 < words.len());
        args = colon.map(|at| words.drain(at..).skip(1).collect()).unwrap_or_default();
        let inherited = all
            .last()
            .into_iter()
            .flat_map(|before| &before.given)
            .filter(|(name, _)| INHERITED.contains(name));
        let given = inherited.cloned().chain(own).collect();
        all.iter_mut()
            .filter(|before| before.words.is_empty())
            .for_each(|before| before.words.clone_from(&words));
        all.push(Written { given, words });
    }
    Ok(all)
}

#[derive(Debug)]
pub(super) struct Member {
    pub args: Args,
    /// The job as its component sees it.
    pub job: Job,
    pub shape: Shape,
}

/// Puts each into the components that it names, or else into the next one.
pub(super) fn place(all: &[Args], job: &Job) -> Result<Vec<Member>, Failure> {
    let mut members: Vec<Member> = Vec::new();
    let mut held = Vec::new();
    for args in all {
        let next = [if job.shares.components.is_empty() { 0 } else { members.len() }];
        for number in if args.components.is_empty() { &next[..] } else { &args.components } {
            let job = job.component(*number)?;
            let shape = Shape::new(args, &job)?;
            // It would wait for an earlier member.
            let parts = steps::choose(&shape.need, &shape.hosts, &held);
            held.extend(parts.ok_or_else(|| job.refusal("More processors requested than permitted"))?);
            members.push(Member { args: args.clone(), job, shape });
        }
    }
    Ok(members)
}
