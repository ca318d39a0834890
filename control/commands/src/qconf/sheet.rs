//! An object in Grid Engine's text form: one `attribute value` on each line.

use std::path::Path;
use std::process::Command;

use files::disk::{self, Disk};
use files::{pattern, text_file, typography};
use queue::editor::forms;
use queue::editor::kinds::Kind;
use toml_edit::Table;

use crate::Failure;

pub(super) fn show(kind: &Kind, name: &str, table: &Table) -> String {
    let lines = kind.attributes.iter().map(|attribute| (attribute.name, forms::show(table, attribute)));
    [(kind.name, kind.spell(name))]
        .into_iter()
        .chain(lines)
        .map(|(name, value)| format!("{name:<21} {value}\n"))
        .collect()
}

/// What a file says about an object.
#[derive(Debug)]
pub(super) struct Sheet {
    pub name: String,
    /// Each with its place, for messages.
    lines: Vec<(String, String, String)>,
}

impl Sheet {
    pub fn read(kind: &Kind, path: &Path) -> Result<Sheet, Failure> {
        let (text, mut lines, mut is_continued) = (
            text_file::read(path)?.replace("\r\n", "\n").replace('\r', "\n"),
            Vec::<(String, String, String)>::new(),
            false,
        );
        for (number, line) in text
            .lines()
            .map(str::trim)
            .enumerate()
            .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        {
            let part = line.trim_end_matches('\\');
            match lines.last_mut().filter(|_| is_continued) {
                Some((.., value)) => *value = format!("{} {}", value.trim_end(), part.trim_end()),
                None => {
                    let (name, value) = part.split_once(char::is_whitespace).unwrap_or((part, ""));
                    lines.push((
                        format!("{}, line {}", path.display(), number + 1),
                        name.to_ascii_lowercase(),
                        value.trim().to_owned(),
                    ));
                }
            }
            is_continued = line.ends_with('\\');
        }
        let name = lines.extract_if(.., |(_, name, _)| name == kind.name).last().map(|(.., name)| name);
        Ok(Sheet {
            name: name
                .ok_or_else(|| Failure::new(format!("{} has no line with {}", path.display(), kind.name)))?,
            lines,
        })
    }

    /// Lets the user change a text in `$EDITOR`.
    pub fn edit(kind: &Kind, text: &str) -> Result<Sheet, Failure> {
        let (disk, dir) = (Disk::default(), std::env::temp_dir().join(format!("qconf.{}", disk::unique())));
        if !disk.make_dir(&dir, 0o700)? {
            return Err(Failure::new(format!("{} exists already", dir.display())));
        }
        let path = dir.join(kind.object);
        let edited =
            disk.publish_unsynced(&dir, kind.object, text.as_bytes(), 0o600).map_err(Failure::from).and_then(
                |()| match Command::new("/bin/sh")
                    .args(["-c", "exec ${VISUAL:-${EDITOR:-vi}} \"$1\"", "sh"])
                    .arg(&path)
                    .status()
                {
                    Ok(status) if status.success() => Sheet::read(kind, &path),
                    Ok(status) => {
                        Err(Failure::new(format!("nothing is changed: the editor has ended with {status}")))
                    }
                    Err(error) => Err(Failure::new(format!("can't start the editor: {error}"))),
                },
            );
        disk.remove_tree(&dir)?;
        edited
    }

    /// Sets the attributes that it has. The others stay.
    pub fn apply(&self, kind: &Kind, table: &mut Table) -> Result<(), Failure> {
        for (place, name, value) in &self.lines {
            let set = match kind.without_effect.iter().find(|(known, _)| known == name) {
                _ if value.is_empty() => Err("it has no value".to_owned()),
                Some((_, harmless))
                    if pattern::meets(&harmless.to_ascii_lowercase(), &value.to_ascii_lowercase()) =>
                {
                    Ok(())
                }
                Some(_) => Err(format!("{value} is not supported")),
                None => kind.attribute(name).and_then(|attribute| forms::set(table, attribute, value)),
            };
            set.map_err(|why| Failure::new(format!("{place}: {name}: {}", typography::explain(why, value))))?;
        }
        Ok(())
    }
}
