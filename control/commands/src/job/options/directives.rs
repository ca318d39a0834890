//! The lines of a script that hold options: `#$`, `#SBATCH` or `#PBS`.
//!
//! A script has one dialect. It is Grid Engine's if there is a `#$` option, and otherwise that of its first directive.
//! Directives count wherever they stand, but only at the very beginning of a line. Every line that looks like a
//! directive and does not count gets a warning.

use files::typography;

use super::grid_engine::Parser;
use super::pbs::PbsScript;
use super::slurm::SlurmScript;
use super::{Options, Tool, Translator, text};

const GRID_ENGINE: &str = "#$";
const SLURM: &str = "#SBATCH";
const PBS: &str = "#PBS";
/// Warnings about ignored lines, so that a generated script cannot fill the screen.
const WARNINGS_MAX: usize = 10;

/// A line and its place, for messages.
type Line<'a> = (String, &'a str);

/// What follows the prefix in a directive.
fn body<'a>(line: &'a str, prefix: &str) -> Option<&'a str> {
    let rest = line.strip_prefix(prefix)?;
    // `#PBS_HOME=/opt` is a comment.
    (![SLURM, PBS].contains(&prefix) || !rest.starts_with(|char: char| char.is_alphanumeric() || char == '_'))
        .then_some(rest)
}

/// Whether the line would hold an option without its indentation, and with the prefix in upper case.
fn resembles(line: &str, prefix: &str) -> bool {
    let rest = line
        .trim_start()
        .split_at_checked(prefix.len())
        .filter(|(start, _)| start.eq_ignore_ascii_case(prefix));
    rest.and_then(|(_, rest)| rest.trim_start().chars().next())
        .is_some_and(|char| char == '-' || typography::describe(char).is_some())
}

pub(crate) fn read(script: &[u8], outside: &Options, here: &str) -> Result<Options, String> {
    let own = outside.prefix.as_deref().unwrap_or(GRID_ENGINE);
    if own.is_empty() {
        return Ok(Options::default());
    }
    let (script, prefixes) = (String::from_utf8_lossy(script), [SLURM, PBS, own]);
    let is_directive = |line: &str, prefix: &str| line.starts_with(prefix) && resembles(line, prefix);
    let dialect = match script.lines().any(|line| is_directive(line, own)) {
        true => own,
        false => script
            .lines()
            .find_map(|line| prefixes.into_iter().find(|prefix| is_directive(line, prefix)))
            .unwrap_or(own),
    };
    let (mut lines, mut warnings) = (Vec::new(), Vec::new());
    for (number, line) in script.lines().enumerate() {
        let place = || format!("line {} of the script", number + 1);
        if let Some(body) = body(line, dialect) {
            lines.push((place(), body));
        } else if let Some(prefix) = prefixes.into_iter().find(|prefix| resembles(line, prefix)) {
            let why = if line.starts_with(prefix) {
                format!("{prefix} lines do not count beside {dialect} lines")
            } else {
                format!("a directive begins in the first column, with exactly {prefix}")
            };
            warnings.push(format!("{} is ignored: {why}", place()));
        } else if dialect == SLURM && line.split_whitespace().next() == Some("srun") && !has_srun() {
            warnings
                .push(format!("{}: there is no srun on PATH; a job of `brickyard sbatch` finds it", place()));
        }
    }
    let more = warnings.len().saturating_sub(WARNINGS_MAX);
    warnings.truncate(WARNINGS_MAX);
    warnings.extend((more > 0).then(|| format!("{more} more lines have such warnings")));
    let mut options = match dialect {
        SLURM => translate::<SlurmScript>(lines, outside, here)?,
        PBS => translate::<PbsScript>(lines, outside, here)?,
        _ => of_grid_engine(lines)?,
    };
    options.warnings.extend(warnings);
    Ok(options)
}

fn of_grid_engine(lines: Vec<Line<'_>>) -> Result<Options, String> {
    let mut parser = Parser::new(Tool::Submit);
    lines.into_iter().try_for_each(|(place, line)| parser.line(place, line))?;
    let mut options = parser.options;
    if options.prefix.take().is_some() || options.binary.take() == Some(true) {
        options.warnings.push("-C and -b y have no effect inside a script".into());
    }
    if std::mem::take(&mut options.help) {
        options.warnings.push("-help has no effect inside a script".into());
    }
    Ok(options)
}

fn translate<T: Translator>(lines: Vec<Line<'_>>, outside: &Options, here: &str) -> Result<Options, String> {
    let (mut translator, mut options) = (T::default(), Options::default());
    for (place, line) in lines {
        let (hard, warnings) = (options.hard.len(), options.warnings.len());
        let mut read = || {
            let all = text::split(line)?;
            let mut words = all.clone().into_iter();
            while let Some(word) = words.next() {
                translator.option(&word, &mut words, &mut options)?;
            }
            Ok(all)
        };
        let words = read().map_err(|error| format!("{place}: {}", typography::explain(error, line)))?;
        options
            .warnings
            .iter_mut()
            .skip(warnings)
            .for_each(|warning| *warning = format!("{place}: {warning}"));
        options.note_line(place, &words, hard);
    }
    translator.finish(&mut options, outside, here)?;
    let conflicts = std::mem::take(&mut options.conflicts);
    options
        .warnings
        .extend(conflicts.into_iter().map(|conflict| format!("{conflict}; one option has no effect")));
    // Both run a job again after the loss of its host, unless it says otherwise.
    options.rerun = options.rerun.or(outside.rerun).or(Some(true));
    Ok(options)
}

fn has_srun() -> bool {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|dir| dir.join("srun").is_file())
}
