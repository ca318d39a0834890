//! The lines of a file that `qconf` loads, and the findings about those that it cannot honour.
//!
//! 1. Every such line is named. A line that is refused keeps the whole file from being loaded, unless `-force` is given
//!    (`each_line_that_cannot_be_honoured_is_named`).

use std::path::Path;
use std::process::Command;

use files::disk::{self, Disk};
use files::{text_file, typography};
use queue::editor::forms::Caveat;

use crate::{Failure, warn};

/// A line with its continuations.
#[derive(Debug, Clone)]
pub(super) struct Line {
    /// The file and the number, for messages.
    pub place: String,
    /// Its first word.
    pub name: String,
    /// The rest.
    pub value: String,
}

/// The lines of a file, without comments and empty ones.
pub(super) fn read(path: &Path) -> Result<Vec<Line>, Failure> {
    let text = text_file::read(path)?.replace("\r\n", "\n").replace('\r', "\n").replace('\t', " ");
    let (mut lines, mut is_continued) = (Vec::<Line>::new(), false);
    for (line, number) in
        text.lines().map(str::trim).zip(1..).filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
    {
        let part = line.trim_end_matches('\\').trim_end();
        match lines.last_mut().filter(|_| is_continued) {
            Some(Line { value, .. }) => *value = format!("{value} {part}").trim_start().to_owned(),
            None => {
                let (name, value) = part.split_once(char::is_whitespace).unwrap_or((part, ""));
                let place = format!("{}, line {number}", path.display());
                lines.push(Line { place, name: name.to_owned(), value: value.trim().to_owned() });
            }
        }
        is_continued = line.ends_with('\\');
    }
    match lines.last().filter(|_| is_continued) {
        Some(last) => Err(Failure::new(format!("{}: the file ends within this line", last.place))),
        None => Ok(lines),
    }
}

/// Lets the user change a text in `$EDITOR`. `name` becomes that of the file.
pub(super) fn edit(name: &str, text: &str) -> Result<Vec<Line>, Failure> {
    let (disk, dir) = (Disk::default(), std::env::temp_dir().join(format!("qconf.{}", disk::unique())));
    if !disk.make_dir(&dir, 0o700)? {
        return Err(Failure::new(format!("{} exists already", dir.display())));
    }
    let run = || {
        disk.publish_unsynced(&dir, name, text.as_bytes(), 0o600)?;
        let mut editor = Command::new("/bin/sh");
        match editor.args(["-c", "exec ${VISUAL:-${EDITOR:-vi}} \"$1\"", "sh"]).arg(dir.join(name)).status() {
            Ok(status) if status.success() => read(&dir.join(name)),
            Ok(status) => {
                Err(Failure::new(format!("nothing is changed: the editor has ended with {status}")))
            }
            Err(error) => Err(Failure::new(format!("can't start the editor: {error}"))),
        }
    };
    let edited = run();
    disk.remove_tree(&dir)?;
    edited
}

/// What has become of the lines of a file.
#[derive(Debug, Default)]
pub(super) struct Findings {
    caveats: Vec<String>,
    refusals: Vec<String>,
}

impl Findings {
    /// Notes the outcome of a line. False if it is refused.
    pub fn note(&mut self, line: &Line, outcome: Result<Caveat, String>) -> bool {
        let about = |text: String| format!("{}: {}: {text}", line.place, line.name);
        match outcome {
            Ok(caveat) => self.caveats.extend(caveat.map(about)),
            Err(why) => {
                self.refusals.push(about(typography::explain(why, &format!("{}{}", line.name, line.value))));
                return false;
            }
        }
        true
    }

    /// Prints the warnings. With `force`, the refusals are among them.
    ///
    /// # Errors
    /// A line for each refusal.
    pub fn report(self, force: bool) -> Result<(), Failure> {
        self.caveats.iter().for_each(|caveat| warn(caveat));
        if force || self.refusals.is_empty() {
            self.refusals.iter().for_each(|refusal| warn(&format!("{refusal}; the line is left out")));
            return Ok(());
        }
        Err(Failure::new(
            self.refusals.join("\nqconf: ") + "; nothing is changed (qconf -force loads the other lines)",
        ))
    }
}
