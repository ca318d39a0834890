//! The command lines of a job as all users see them.
//!
//! 1. They lack the script of `--wrap`, and the values that `--export` or `qsub -v` gives to variables. That holds for a job
//!    command among the job's own arguments too (`no_form_of_a_private_value_is_shown`).

use std::path::Path;

use plan::slurm::PATH_MAX;

const OF_SLURM: [&str; 3] = ["sbatch", "srun", "salloc"];
const OF_GRID_ENGINE: [&str; 4] = ["qsub", "qrsh", "qalter", "qresub"];
const HIDDEN: &str = "...";

fn is_one_of(commands: &[&str], word: &str) -> bool {
    commands.iter().any(|name| Path::new(word).ends_with(name))
}

/// Whether the value of an option is private. `command` is a job command before it.
fn is_private(command: &str, option: &str, value: &str) -> bool {
    if is_one_of(&OF_GRID_ENGINE, command) {
        return option == "-v" && value.contains('=');
    }
    let abbreviates = |name: &str, shortest: &str| name.starts_with(option) && option.starts_with(shortest);
    abbreviates("--wrap", "--wr") || (abbreviates("--export", "--exp") && value.contains('='))
}

/// For each word of a command line, the offset from which it is private.
fn private_parts(words: &[String]) -> Vec<Option<usize>> {
    let mut commands: Vec<&str> = Vec::new();
    let mut parts = Vec::new();
    let mut previous = "";
    for word in words {
        let hides = |option, value| commands.iter().any(|command| is_private(command, option, value));
        parts.push(match word.split_once('=') {
            _ if hides(previous, word) => Some(0),
            Some((option, value)) if hides(option, value) => Some(option.len() + 1),
            _ => None,
        });
        if is_one_of(&OF_SLURM, word) || is_one_of(&OF_GRID_ENGINE, word) {
            commands.push(word);
        }
        previous = word;
    }
    parts
}

/// Overwrites the private values in a process's command line, which has a zero byte after each word. Only `=` stays, by which
/// they are recognised again.
#[must_use]
pub fn masked(line: &[u8]) -> Vec<u8> {
    let is_end = |byte: &u8| *byte == 0;
    let words = Vec::from_iter(line.split(is_end).map(|word| String::from_utf8_lossy(word).into_owned()));
    let mut line = line.to_vec();
    for (word, start) in line.split_mut(is_end).zip(private_parts(&words)) {
        let private = start.map_or(&mut [][..], |start| &mut word[start..]);
        private.iter_mut().filter(|byte| **byte != b'=').for_each(|byte| *byte = b'x');
    }
    line
}

/// Joins the words of a command line, without its private values.
pub(crate) fn line(words: &[String]) -> String {
    let show = |(word, start): (&String, Option<usize>)| {
        start.map_or_else(|| word.clone(), |start| format!("{}{HIDDEN}", &word[..start]))
    };
    let shown: Vec<String> = words.iter().zip(private_parts(words)).map(show).collect();
    let mut line = shown.join(" ");
    while line.len() > PATH_MAX {
        line.pop();
    }
    line
}

/// This process's command line from the command's name on. Empty for a job of the DRMAA library.
pub(crate) fn submit_line(args: &[String]) -> String {
    let start = args.iter().take(2).position(|word| is_one_of(&OF_SLURM, word));
    start.map(|start| line(&args[start..])).unwrap_or_default()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn no_form_of_a_private_value_is_shown() {
        for (given, shown) in [
            ("/usr/bin/sbatch --export=ALL,A=secret a.sh", "/usr/bin/sbatch --export=... a.sh"),
            ("srun --export A=secret --exp=B=secret a", "srun --export ... --exp=... a"),
            ("srun --export=ALL,A --exclude=n=1 -v A=1", "srun --export=ALL,A --exclude=n=1 -v A=1"),
            ("sbatch --wrap secret --wr=secret -W", "sbatch --wrap ... --wr=... -W"),
            ("sbatch -J qsub --wrap secret", "sbatch -J qsub --wrap ..."),
            ("sbatch -J --wrap --wrap secret", "sbatch -J --wrap ... ..."),
            ("salloc srun --export=A=secret a", "salloc srun --export=... a"),
            ("srun qsub -v A=secret -v B a.sh", "srun qsub -v ... -v B a.sh"),
            ("brickyard srun -n 2 sbatch", "srun -n 2 sbatch"),
            ("brickyard drmaa", ""),
        ] {
            assert_eq!(submit_line(&words(given)), shown);
            let in_ps =
                String::from_utf8(masked(given.replace(' ', "\0").as_bytes())).unwrap().replace('\0', " ");
            assert!(in_ps.len() == given.len() && !in_ps.contains("secret"), "{in_ps}");
        }
    }

    #[test]
    fn a_masked_line_is_shown_like_the_original() {
        let in_ps = masked(b"srun\0--export=A=\xffz\0--wrap\0a b\0\xff\0");
        assert_eq!(in_ps, b"srun\0--export=x=xx\0--wrap\0xxx\0\xff\0");
        assert_eq!(line(&words("srun --export=x=xx --wrap xxx")), "srun --export=... --wrap ...");
    }

    #[test]
    fn the_options_of_another_program_stay() {
        assert_eq!(line(&words("a.sh --wrap 80 -v A=1")), "a.sh --wrap 80 -v A=1");
    }
}
