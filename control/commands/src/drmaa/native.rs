//! Reads the options of a job's category and its native specification, as those of `qsub` or of `sbatch`.
//!
//! 1. A specification that both can read is for `qsub`, unless one of its options has a meaning only for `sbatch`
//!    (`a_native_specification_is_for_qsub_unless_only_sbatch_gives_it_a_meaning`).
//! 2. `--time=A:B` is hours and minutes, as in Slurm's own DRMAA library (`a_time_with_one_colon_begins_with_hours`).

use plan::request::name_fault;

use crate::job::options::getopt::{self, Given, Known, Takes};
use crate::job::options::{self, Options, Tool, Validation};

/// The old name of `--oversubscribe`, which only Slurm's DRMAA library still has.
const SHARE: Known = ("share", None, Takes::Nothing);

/// The options of a category and a native specification.
#[derive(Debug)]
pub(super) enum Native {
    GridEngine(Box<Options>),
    Slurm(Vec<Given>),
}

fn only_options(rest: &[String]) -> Result<(), String> {
    rest.first().map_or(Ok(()), |word| Err(format!("{word:?} isn't an option")))
}

fn is_hours_and_minutes(time: &str) -> bool {
    time.matches(':').count() == 1 && !time.contains('-')
}

fn of_sbatch(words: Vec<String>) -> Result<Vec<Given>, String> {
    let (given, rest) = getopt::parse(&[options::slurm::OPTIONS, &[SHARE]], words, true)?;
    only_options(&rest)?;
    let translate = |(name, value): Given| match name {
        "time" if is_hours_and_minutes(&value) => (name, format!("{value}:00")),
        "share" => ("oversubscribe", value),
        _ => (name, value),
    };
    Ok(given.into_iter().map(translate).collect())
}

fn of_qsub(words: Vec<String>) -> Result<Options, String> {
    let (options, rest) = options::parse(Tool::Submit, words)?;
    only_options(&rest).map(|()| options)
}

/// Whether options that both commands can read are meant for `sbatch`. `defaults` are those of the request files.
fn means_sbatch(given: &[Given], defaults: &Options) -> bool {
    // Slurm's library has no `-q`, and `-p -5` is a priority.
    let is_of_qsub = |(name, value): &Given| *name == "qos" || value.starts_with('-');
    let is_of_sbatch = |(name, value): &Given| match *name {
        "nodes" => name_fault(value).is_some(),
        "cpus-per-task" => defaults.checkpoint.is_none(),
        "constraint" => !value.starts_with('#') && !value.is_empty() && defaults.binary != Some(false),
        "time" => value.contains(':') && !value.contains('-'),
        _ => false,
    };
    !given.iter().any(is_of_qsub) && given.iter().any(is_of_sbatch)
}

impl Native {
    /// `defaults` reads the request files of `qsub`. It is called only if both commands can read the words.
    pub fn parse(
        words: Vec<String>,
        defaults: impl FnOnce() -> Result<Options, String>,
    ) -> Result<Native, String> {
        // `qsub` has no option with two dashes.
        if words.iter().any(|word| word.starts_with("--")) {
            return of_sbatch(words).map(Native::Slurm);
        }
        let slurm = of_sbatch(words.clone()).ok();
        let slurm = slurm.filter(|given| options::slurm::for_job(given, "job").is_ok());
        match (of_qsub(words), slurm) {
            (Ok(own), Some(given)) => Ok(match means_sbatch(&given, &defaults()?) {
                true => Native::Slurm(given),
                false => Native::GridEngine(Box::new(own)),
            }),
            (Ok(own), None) => Ok(Native::GridEngine(Box::new(own))),
            (Err(_), Some(given)) => Ok(Native::Slurm(given)),
            (Err(error), None) => Err(error),
        }
    }

    /// The options that have no effect, because the application's calls decide these matters.
    pub fn ignored(&self) -> Vec<&'static str> {
        let all = match self {
            Native::GridEngine(o) => vec![
                ("-t", o.array.is_some()),
                ("-sync y", o.sync == Some(true)),
                ("-now y", o.now == Some(true)),
                ("-verify", o.verify),
                ("-help", o.help),
                ("-w w", o.validation == Some(Validation::Warn)),
                ("-w v", o.validation == Some(Validation::Verify)),
                ("-w p", o.validation == Some(Validation::Poke)),
            ],
            Native::Slurm(given) => {
                let has = |option: &str| given.iter().any(|(name, _)| *name == option);
                vec![("--array", has("array")), ("--wait", has("wait"))]
            }
        };
        all.into_iter().filter(|(_, is_given)| *is_given).map(|(option, _)| option).collect()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::job::options::text;

    fn read(line: &str, defaults: &str) -> Result<Native, String> {
        Native::parse(text::split(line).unwrap(), || of_qsub(text::split(defaults).unwrap()))
    }

    #[test]
    fn a_native_specification_is_for_qsub_unless_only_sbatch_gives_it_a_meaning() {
        let is_slurm = |line, defaults| read(line, defaults).map(|native| matches!(native, Native::Slurm(_)));
        for line in [
            "",
            "-q all.q -pe smp 4 -l h_vmem=1G",
            "-p -5 -N 2",
            "-N 2 -q all.q",
            "-N name -A paid -o out",
            "-C '#$'",
            "-b n -C REM",
            "-ckpt app -c 600",
            "-t 1-10:2",
        ] {
            assert_eq!(is_slurm(line, ""), Ok(false), "{line}");
        }
        for line in ["--mem=100 -N 2", "-p short -n 4", "-C fast", "-N 1 -c 2", "-N 1-4", "-c 8", "-t 1:30"] {
            assert_eq!(is_slurm(line, ""), Ok(true), "{line}");
        }
        assert_eq!(is_slurm("-c 600", "-ckpt app"), Ok(false));
        assert_eq!(is_slurm("-C REM", "-b n"), Ok(false));
        for (line, cause) in [("--nosuch", "--nosuch"), ("-cwd extra", "extra"), ("-nosuch", "-nosuch")] {
            assert!(is_slurm(line, "").unwrap_err().contains(cause), "{line}");
        }
    }

    #[test]
    fn a_time_with_one_colon_begins_with_hours() {
        for (time, seconds) in [("24:00", 86_400), ("1:30:00", 5400), ("90", 5400), ("1-2:03", 93_780)] {
            let given = of_sbatch(vec![format!("--time={time}")]).unwrap();
            assert_eq!(options::slurm::time_limit(&given[0].1), Some(seconds), "{time}");
        }
    }

    #[test]
    fn the_options_that_the_library_decides_are_named() {
        assert_eq!(read("-t 1-4 -now y -sync n -w v", "").unwrap().ignored(), ["-t", "-now y", "-w v"]);
        assert_eq!(read("--array=1-4 -W --share", "").unwrap().ignored(), ["--array", "--wait"]);
    }
}
