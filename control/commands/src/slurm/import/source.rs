//! The settings of Slurm's files, each with its place and with what has become of it.

use std::cell::{Cell, RefCell};
use std::io::Read;
use std::path::Path;
use std::rc::Rc;

use files::{At, Result, host_list, text_file};
use plan::config::resources::whole;

/// The largest file that is read.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The most files that are read, with those of `Include`.
const FILES_MAX: usize = 1_000;
/// A report quotes this many characters of a key or a value.
const QUOTED_MAX: usize = 60;

/// Why a setting is in the report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Remark {
    /// Slurm would refuse it too. Nothing is imported.
    Mistake(String),
    /// It has no effect, or a part of it has none.
    Refused(String),
    /// It is imported, but its effect is not quite Slurm's.
    Differs(String),
    /// It concerns only Slurm's own daemons.
    Unneeded,
}

/// One `KEY=VALUE`.
#[derive(Debug)]
pub(super) struct Setting {
    file: Rc<str>,
    line: usize,
    pub key: String,
    pub value: String,
    /// A part of the import has looked at it.
    pub is_taken: Cell<bool>,
    pub remarks: RefCell<Vec<Remark>>,
}

fn shortened(text: &str) -> String {
    let start = text.chars().take(QUOTED_MAX).map(|char| if char.is_control() { '_' } else { char });
    let rest = if text.chars().nth(QUOTED_MAX).is_some() { "..." } else { "" };
    start.collect::<String>() + rest
}

/// Whether a text is one of the words between blanks, in any case.
pub(super) fn is_among(text: &str, words: &str) -> bool {
    words.split_whitespace().any(|word| word.eq_ignore_ascii_case(text))
}

impl Setting {
    pub fn place(&self) -> String {
        format!("{}, line {}", self.file, self.line)
    }

    /// As the file has it, but without a password.
    pub fn quoted(&self) -> String {
        if self.value.is_empty() || self.key.to_ascii_lowercase().ends_with("pass") {
            return shortened(&self.key);
        }
        format!("{}={}", shortened(&self.key), shortened(&self.value))
    }

    pub fn remark(&self, remark: Remark) {
        self.is_taken.set(true);
        let mut remarks = self.remarks.borrow_mut();
        if !remarks.contains(&remark) {
            remarks.push(remark);
        }
    }

    pub fn mistake(&self, reason: impl Into<String>) {
        self.remark(Remark::Mistake(reason.into()));
    }

    pub fn refuse(&self, reason: impl Into<String>) {
        self.remark(Remark::Refused(reason.into()));
    }

    pub fn differs(&self, reason: impl Into<String>) {
        self.remark(Remark::Differs(reason.into()));
    }

    /// Whether the value is one of the words between blanks.
    pub fn is(&self, words: &str) -> bool {
        is_among(&self.value, words)
    }

    /// The entries between the commas of the value.
    pub fn list(&self) -> impl Iterator<Item = &str> {
        self.value.split(',').map(str::trim).filter(|entry| !entry.is_empty())
    }

    /// Whether one of the entries is one of the words between blanks.
    pub fn has(&self, words: &str) -> bool {
        self.list().any(|entry| is_among(entry, words))
    }

    /// The value as `read` takes it. Anything else is a mistake, which `form` describes.
    pub fn read<T>(&self, form: &str, read: impl FnOnce(&str) -> Option<T>) -> Option<T> {
        let value = read(&self.value);
        if value.is_none() {
            self.mistake(files::typography::explain(format!("it takes {form}"), &self.value));
        }
        value
    }

    pub fn number(&self) -> Option<u32> {
        self.read("a whole number", |text| u32::try_from(whole(text)?).ok())
    }

    pub fn is_yes(&self) -> bool {
        let is_yes = self.is("yes up true 1");
        self.read("YES or NO", |_| (is_yes || self.is("no down false 0")).then_some(is_yes)) == Some(true)
    }

    /// The names of a list such as `n[01-04]`.
    pub fn names(&self) -> Vec<String> {
        host_list::expand(&self.value)
            .inspect_err(|error| self.mistake(error.to_string()))
            .unwrap_or_default()
    }
}

/// The settings of one object, in the order of the file.
#[derive(Debug, Clone, Default)]
pub(super) struct Record {
    /// Those of the `DEFAULT` lines above it.
    pub defaults: Vec<Rc<Setting>>,
    pub own: Vec<Rc<Setting>>,
}

impl Record {
    /// The setting in force of a key, whose names are between blanks. The caller must honour it or remark on it.
    pub fn take(&self, keys: &str) -> Option<&Setting> {
        let is_it = |setting: &&Rc<Setting>| is_among(&setting.key, keys);
        let all = self.defaults.iter().chain(&self.own).filter(is_it);
        let last =
            all.inspect(|setting| setting.is_taken.set(true)).fold(None, |_, setting| Some(setting))?;
        for earlier in self.own.iter().filter(is_it).filter(|earlier| earlier.value != last.value) {
            earlier.refuse(format!("{} in {} replaces it", last.quoted(), last.place()));
        }
        Some(last)
    }

    /// The first setting of a line, if it has this key. It names the object.
    pub fn head(&self, key: &str) -> Option<&Setting> {
        let head = self.own.first().filter(|head| head.key.eq_ignore_ascii_case(key))?;
        head.is_taken.set(true);
        Some(head)
    }

    /// Refuses a whole line with one remark.
    pub fn refuse(&self, reason: &str) {
        self.defaults.iter().chain(&self.own).for_each(|setting| setting.is_taken.set(true));
        self.own.iter().take(1).for_each(|head| head.refuse(reason));
    }
}

/// A file with Unix line ends.
pub(super) struct Text {
    name: Rc<str>,
    pub content: String,
}

/// All that has been read.
#[derive(Debug, Default)]
pub(super) struct Sources {
    pub files: Vec<String>,
    pub settings: Vec<Rc<Setting>>,
}

/// Decodes UTF-8, or UTF-16 with its byte order mark. Other bytes, which do no harm in a comment, become U+FFFD.
fn decode(bytes: &[u8]) -> String {
    let (text, ..) = encoding_rs::UTF_8.decode(bytes);
    // Files that were joined have a mark in the middle.
    text.replace('\u{feff}', "").replace("\r\n", "\n").replace('\r', "\n")
}

impl Sources {
    pub fn open(&mut self, path: &Path) -> Result<Text> {
        let refuse = |reason: &str| Err(text_file::refuse(path, None, reason));
        if self.files.len() == FILES_MAX {
            return refuse(&format!("the import reads at most {FILES_MAX} files"));
        }
        let mut bytes = Vec::new();
        let file = std::fs::File::open(path).at("read", path)?;
        file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).at("read", path)?;
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return refuse("it is larger than 16 MiB");
        }
        let content = decode(&bytes);
        if content.contains('\0') {
            return refuse("it is not a text file");
        }
        let name = path.display().to_string();
        self.files.push(name.clone());
        Ok(Text { name: name.into(), content })
    }

    pub fn add(&mut self, text: &Text, line: usize, key: &str, value: &str) -> Rc<Setting> {
        let setting = Rc::new(Setting {
            file: Rc::clone(&text.name),
            line,
            key: key.to_owned(),
            value: value.to_owned(),
            is_taken: Cell::new(false),
            remarks: RefCell::default(),
        });
        self.settings.push(Rc::clone(&setting));
        setting
    }
}
