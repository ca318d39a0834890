//! The names of a job's variables that both the commands and the shepherd know.

/// Names the run, for `qrsh -inherit`.
pub const RUN: &str = "BRICKYARD_RUN";
/// Names the file that the calls of `srun` in a job share.
pub const STEPS: &str = "BRICKYARD_STEPS";
/// Names the run's directory in the agent's spool. Only a job of Slurm's commands has it.
pub const SLURM_SPOOL_DIR: &str = "BRICKYARD_SPOOL_DIR";
/// Stands between the name of a variable and the number of a component of a heterogeneous job.
pub const OF_COMPONENT: &str = "_HET_GROUP_";
/// The job's working directory in the snapshot of `-snapshot`.
pub const SNAPSHOT: &str = "BRICKYARD_SNAPSHOT";
/// The variables that the shepherd expands in a job's paths.
pub const PLACEHOLDERS: [&str; 6] = ["HOME", "USER", "JOB_ID", "JOB_NAME", "HOSTNAME", "TASK_ID"];
/// The most digits that a placeholder can be padded to, as in Slurm.
pub const WIDTH_MAX: usize = 10;

/// A placeholder in a path.
#[derive(Debug, Clone, Copy)]
pub struct Placeholder<'a> {
    /// Its position in [`PLACEHOLDERS`].
    pub index: usize,
    /// Zeros fill its value to this width: 4 in `${TASK_ID%4}`.
    pub width: usize,
    /// The text after it.
    pub rest: &'a str,
}

/// The placeholder at the beginning of the text after a `$`. With `is_prefix` it may be followed by a letter, as in
/// `$JOB_NAME_1`.
pub fn placeholder(text: &str, is_prefix: bool) -> Option<Placeholder<'_>> {
    if let Some(braced) = text.strip_prefix('{') {
        let (inside, rest) = braced.split_once('}')?;
        let (name, width) = inside.split_once('%').unwrap_or((inside, "0"));
        let width = width.parse().ok().filter(|width| *width <= WIDTH_MAX)?;
        return Some(Placeholder {
            index: PLACEHOLDERS.iter().position(|known| *known == name)?,
            width,
            rest,
        });
    }
    let index = PLACEHOLDERS.iter().position(|name| text.starts_with(name))?;
    let rest = &text[PLACEHOLDERS[index].len()..];
    let goes_on = rest.starts_with(|char: char| char.is_ascii_alphanumeric() || char == '_');
    (is_prefix || !goes_on).then_some(Placeholder { index, width: 0, rest })
}
