//! How a job's shell is started, and the line that it reads for `-b y`.
//!
//! 1. The shell reads all words of `-b y`, joined by blanks. The command of `sh -c` and its parameters stay the words that
//!    they were (`the_command_of_a_shell_stays_one_word`).
//! 2. The options of a `#!` line do not apply to the profile (the row `first-line-stops-no-profile` of the comparison).
//! 3. The command of `-b y` is found on an exported `PATH`, even if the profile replaces that
//!    (`an_exported_path_outlasts_a_profile_that_replaces_it`).

use std::os::unix::process::CommandExt;
use std::process::Command;

use files::shell::quote;
use queue::submission::Spec;

const SHELLS: [&str; 7] = ["sh", "bash", "dash", "ksh", "zsh", "csh", "tcsh"];
const OPERATORS: [char; 7] = [';', '&', '|', '<', '>', '(', ')'];

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Whether a program is among the job's `login_shells`.
pub(super) fn is_login(spec: &Spec, program: &str) -> bool {
    spec.shell_rules.login_shells.iter().any(|name| name == file_name(program))
}

/// The start of a line that appends `exported` to `PATH` if the profile has dropped it. Debian's profile does, and Toil
/// submits its worker with `-V` and by its bare name. `None` for a C shell.
pub(super) fn keeping_path(shell: &str, exported: &str) -> Option<String> {
    let path = quote(exported);
    (!shell.ends_with("csh")).then(|| format!("case $PATH in *{path}*) ;; *) PATH=$PATH:{path} ;; esac; "))
}

/// Starts `program` as a login shell if it is among the job's `login_shells`.
pub(super) fn command(spec: &Spec, mut program: String, mut args: Vec<String>) -> Command {
    let is_script = spec.command.is_none();
    let is_listed = |path: &str| is_login(spec, path);
    if is_script && file_name(&program) == "env" && args.first().is_some_and(|shell| is_listed(shell)) {
        program = args.remove(0);
    }
    let mut command = Command::new(&program);
    if is_listed(&program) && (is_script || !spec.no_shell) {
        command.arg0(format!("-{}", file_name(&program)));
        // Under -e or -u, an ordinary profile would end the job.
        let is_strict =
            |word: &String| word.starts_with('-') && !word.starts_with("--") && !word.contains('l');
        if is_script && !program.ends_with("csh") && args.first().is_some_and(is_strict) {
            command.args(["-c", "exec \"$0\" \"$@\"", &program]);
        }
    }
    command.args(args);
    command
}

/// What a word of the command line is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Other,
    /// It follows the name of a shell.
    ShellOption,
    /// It follows that shell's `-c`.
    ShellCommand,
    /// It follows a command that has been quoted.
    Parameter,
}

/// Joins the words of `-b y`.
pub(super) fn line(command: &str, args: &[String]) -> String {
    let (mut words, mut part) = (Vec::new(), Part::Other);
    for word in [command].into_iter().chain(args.iter().map(String::as_str)) {
        let is_option = word.starts_with('-');
        let is_operator = word.trim_start_matches(|char: char| char.is_ascii_digit()).starts_with(OPERATORS);
        part = match part {
            Part::ShellOption if is_option && !word.starts_with("--") && word.contains('c') => {
                Part::ShellCommand
            }
            Part::ShellOption | Part::ShellCommand if is_option || word == "pipefail" => part,
            Part::ShellCommand if is_several_words(word) => Part::Parameter,
            Part::Parameter if !is_operator => Part::Parameter,
            _ if SHELLS.contains(&file_name(word)) => Part::ShellOption,
            _ => Part::Other,
        };
        words.push(if part == Part::Parameter { quote(word) } else { word.to_owned() });
    }
    words.join(" ")
}

/// Whether the text has a blank or an operator outside quotes. A command that was written for Grid Engine has none.
fn is_several_words(text: &str) -> bool {
    let (mut quote, mut chars) = (None, text.chars());
    while let Some(char) = chars.next() {
        match (quote, char) {
            (Some(open), _) if char == open => quote = None,
            (None | Some('"'), '\\') => _ = chars.next(),
            (None, '"' | '\'') => quote = Some(char),
            (None, _) if char.is_whitespace() || OPERATORS.contains(&char) => return true,
            _ => {}
        }
    }
    false
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn an_exported_path_outlasts_a_profile_that_replaces_it() {
        let line = keeping_path("/bin/sh", "/it's/bin:/bin").unwrap() + "echo $PATH";
        for (after_profile, expected) in
            [("/usr/bin", "/usr/bin:/it's/bin:/bin\n"), ("/a:/it's/bin:/bin", "/a:/it's/bin:/bin\n")]
        {
            let said =
                Command::new("/bin/sh").args(["-c", &line]).env("PATH", after_profile).output().unwrap();
            assert_eq!(String::from_utf8(said.stdout).unwrap(), expected);
        }
    }

    #[test]
    fn the_command_of_a_shell_stays_one_word() {
        for (words, output) in [
            (&["echo", "a", "|", "tr", "a", "b"][..], "b\n"),
            (&["echo", "x", "-c", "a; echo b"], "x -c a\nb\n"),
            (&["sh", "-c", "echo a; echo b"], "a\nb\n"),
            (&["sh", "-c", "echo;echo b"], "\nb\n"),
            (&["sh", "-c", "'echo a; echo b'"], "a\nb\n"),
            (&["sh", "-c", "\"echo", "a;", "echo b\""], "a\nb\n"),
            (&["sh", "-c", "\"echo\" \"it's\""], "it's\n"),
            (&["env", "/bin/bash", "-o", "pipefail", "-ec", "x=1; echo $x"], "1\n"),
            (&["sh", "-c", "echo \"$1$2\"", "name", "a  b", "*"], "a  b*\n"),
            (&["sh", "-c", "echo a >&2", "2>&1", "|", "tr", "a", "b"], "b\n"),
        ] {
            let args: Vec<String> = words[1..].iter().map(|word| (*word).to_owned()).collect();
            let said = Command::new("/bin/sh").args(["-c", &line(words[0], &args)]).output().unwrap().stdout;
            assert_eq!(String::from_utf8(said).unwrap(), output, "{words:?}");
        }
    }
}
