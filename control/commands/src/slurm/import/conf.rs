//! The syntax of `slurm.conf`, `gres.conf` and `cgroup.conf`.

use std::path::{Path, PathBuf};

use files::{Result, typography};

use super::source::{Record, Remark, Setting, Sources, Text, is_among};

/// The keys that begin the line of an object.
const OBJECTS: &str = "NodeName PartitionName NodeSet DownNodes FrontendName Name";
/// The deepest nesting of `Include`.
const NESTING_MAX: usize = 16;

/// A file with those that it includes.
#[derive(Debug, Default)]
pub(super) struct Conf {
    /// The settings that belong to no object.
    pub general: Record,
    pub objects: Vec<Record>,
}

/// A line with its continuation lines, and without comments.
#[derive(Default)]
struct Line {
    text: String,
    /// The number of its first line in the file.
    number: usize,
    /// The offsets in `text` at which its continuation lines begin.
    continued_at: Vec<usize>,
}

impl Line {
    /// Appends a line of the file, and returns whether the next one continues it. A backslash hides a `#`.
    fn append(&mut self, text: &str) -> bool {
        let mut chars = text.chars();
        while let Some(char) = chars.next().filter(|char| *char != '#') {
            if char != '\\' {
                self.text.push(char);
                continue;
            }
            let rest = chars.as_str();
            if rest.trim().is_empty() || (!rest.starts_with('#') && rest.trim_start().starts_with('#')) {
                self.continued_at.push(self.text.len());
                return true;
            }
            self.text.extend(chars.next());
        }
        false
    }

    /// The number of the line on which `rest`, an end of the text, begins.
    fn number_of(&self, rest: &str) -> usize {
        self.number + self.continued_at.partition_point(|at| *at <= self.text.len() - rest.len())
    }
}

fn lines(content: &str) -> Vec<Line> {
    let mut lines: Vec<Line> = Vec::new();
    let mut is_continued = false;
    for (text, number) in content.lines().zip(1..) {
        if !is_continued {
            lines.push(Line { number, ..Line::default() });
        }
        is_continued = lines.last_mut().is_some_and(|line| line.append(text));
    }
    lines
}

/// The first `KEY=VALUE` of a text.
struct Pair<'a> {
    key: &'a str,
    value: &'a str,
    rest: &'a str,
}

fn first_pair(text: &str) -> Option<Pair<'_>> {
    let (key, after) = text.split_once('=')?;
    let is_key = |char: char| char.is_ascii_alphanumeric() || "_.".contains(char);
    let name = Some(key.trim_end()).filter(|name| !name.is_empty() && name.chars().all(is_key))?;
    let start = after.trim_start();
    let (word, behind) = start.split_at(start.find(char::is_whitespace).unwrap_or(start.len()));
    let (value, rest) = match start.chars().next() {
        // `Features= State=UP` has an empty value.
        _ if name == key && start != after && word.contains('=') => ("", after),
        Some(quote @ ('"' | '\'')) => start[1..].split_once(quote)?,
        _ => (word, behind),
    };
    Some(Pair { key: name, value, rest })
}

impl Conf {
    pub fn read(sources: &mut Sources, path: &Path) -> Result<Conf> {
        let mut conf = Conf::default();
        conf.add_file(sources, path, &mut Vec::new())?;
        conf.apply_defaults("NodeName");
        conf.apply_defaults("PartitionName");
        conf.objects.retain(|record| !record.own.is_empty());
        Ok(conf)
    }

    /// The objects of a kind, each with the setting that names it.
    pub fn all(&self, key: &'static str) -> impl Iterator<Item = (&Setting, &Record)> {
        self.objects.iter().filter_map(move |record| Some((record.head(key)?, record)))
    }

    /// `above` has the files that include this one.
    fn add_file(&mut self, sources: &mut Sources, path: &Path, above: &mut Vec<PathBuf>) -> Result<()> {
        let text = sources.open(path)?;
        above.push(path.to_owned());
        for line in lines(&text.content) {
            match line.text.trim().split_once(char::is_whitespace) {
                Some((word, name)) if is_among(word, "include") => {
                    let include = sources.add(&text, line.number, word, name.trim().trim_matches('"'));
                    include.is_taken.set(true);
                    self.include(sources, &include, above);
                }
                _ => self.add_line(sources, &text, &line),
            }
        }
        above.pop();
        Ok(())
    }

    fn include(&mut self, sources: &mut Sources, include: &Setting, above: &mut Vec<PathBuf>) {
        let cluster = self.general.own.iter().rfind(|setting| is_among(&setting.key, "ClusterName"));
        let name = cluster.map_or_else(
            || include.value.clone(),
            |cluster| include.value.replace("%c", &cluster.value.to_ascii_lowercase()),
        );
        let dir = above.last().and_then(|path| path.parent()).unwrap_or(Path::new(""));
        let named = dir.join(name);
        // The files may have been copied from another machine.
        let beside = named.file_name().map(|name| dir.join(name));
        let path = beside.filter(|beside| !named.exists() && beside.exists()).unwrap_or(named);
        if above.contains(&path) || above.len() == NESTING_MAX {
            include.mistake("the files include each other");
        } else if let Err(error) = self.add_file(sources, &path, above) {
            include.mistake(error.to_string());
        }
    }

    fn add_line(&mut self, sources: &mut Sources, text: &Text, line: &Line) {
        let mut own = Vec::new();
        let mut rest = line.text.trim_start();
        while !rest.is_empty() {
            let Some(pair) = first_pair(rest) else {
                let reason = typography::explain("it is not KEY=VALUE, or a quote is open".into(), rest);
                let word = rest.split_whitespace().next().unwrap_or(rest);
                sources.add(text, line.number_of(rest), word, "").mistake(reason);
                break;
            };
            own.push(sources.add(text, line.number_of(rest), pair.key, pair.value));
            rest = pair.rest.trim_start();
        }
        // A line of gres.conf may have its keys in any order.
        let is_object = own.first().is_some_and(|head| is_among(&head.key, OBJECTS))
            || own.iter().any(|setting| is_among(&setting.key, "Name"));
        if is_object {
            self.objects.push(Record { defaults: Vec::new(), own });
        } else {
            self.general.own.extend(own);
        }
    }

    /// Gives the objects of a kind the settings of the `DEFAULT` lines above them, and empties those lines.
    fn apply_defaults(&mut self, key: &str) {
        let mut defaults = Vec::new();
        let mut used = 0;
        for record in &mut self.objects {
            match record.head(key).map(|head| head.is("DEFAULT")) {
                Some(true) => defaults.extend(std::mem::take(&mut record.own).into_iter().skip(1)),
                Some(false) => {
                    record.defaults.clone_from(&defaults);
                    used = defaults.len();
                }
                None => {}
            }
        }
        defaults[used..].iter().for_each(|setting| setting.remark(Remark::Unneeded));
    }
}
