//! Reads and creates the configuration files, and keeps their last valid version.

use std::path::Path;

use files::disk::{self, Disk};
use files::layout::{Layout, create_once};
use files::sealed::{self, MESSAGE_MAX};
use files::{Error, Result, version};

use crate::config::login_shells;

use super::{STOCK, Settings, Texts, current};

/// The name in `master/` of the last valid version.
const ACCEPTED: &str = "settings.accepted";
const ACCEPTED_KIND: sealed::Kind = sealed::Kind { name: "settings", version: 1 };

/// Reads the files as they were last saved. The accepted version stands for a file that is being saved.
pub fn read_texts(layout: &Layout) -> Result<Texts> {
    let mut accepted = None;
    read_each(layout, |name, path| {
        files::saved::read_or_accepted(path, || {
            if accepted.is_none() {
                accepted = read_accepted(layout)?;
            }
            Ok(accepted.as_ref().and_then(|texts| texts.get(name).cloned()))
        })
    })
}

/// The same for a command that changes a file. It fails during a save, because one of the two changes would be lost.
pub fn read_texts_to_change(layout: &Layout) -> Result<Texts> {
    read_each(layout, |_, path| files::saved::read(path))
}

fn read_each(layout: &Layout, mut read: impl FnMut(&str, &Path) -> Result<String>) -> Result<Texts> {
    let entry = |name: &str| {
        Ok((name.to_owned(), disk::optional(read(name, &layout.config().join(name)))?.unwrap_or_default()))
    };
    // The old file comes first, because the master removes it after it has moved its key.
    [login_shells::OLD_FILE].into_iter().chain(STOCK.iter().map(|(name, _)| *name)).map(entry).collect()
}

fn read_accepted(layout: &Layout) -> Result<Option<Texts>> {
    let path = layout.master().join(ACCEPTED);
    let found = disk::optional(disk::read_bounded(&path, 32 * MESSAGE_MAX))?;
    found.map(|found| sealed::open_json(ACCEPTED_KIND, &found.bytes, &path)).transpose()
}

/// The settings in force.
#[derive(Debug)]
pub struct InForce {
    /// Those of the files, or the last valid ones.
    pub settings: Settings,
    /// Why these are not the settings of the files.
    pub mistake: Option<Error>,
    texts: Texts,
}

impl InForce {
    /// One of the files that some users may not read. They can read its accepted version, which their commands need.
    pub fn restricted_file(&self, layout: &Layout) -> Result<Option<std::path::PathBuf>> {
        for path in self.texts.keys().map(|name| layout.config().join(name)) {
            if disk::optional(files::access::Access::of(&path))?.is_some_and(|access| !access.is_public()) {
                return Ok(Some(files::shown(&path)));
            }
        }
        Ok(None)
    }

    /// # Errors
    /// The files have a mistake and no master has ever accepted a version, or they cannot be read.
    pub fn load(layout: &Layout) -> Result<InForce> {
        InForce::from_texts(layout, read_texts(layout))
    }

    /// Loads the settings for a process that needs them once. It opens no file while the master's copy is up to date.
    ///
    /// # Errors
    /// Those of [`InForce::load`].
    pub fn for_command(layout: &Layout) -> Result<InForce> {
        InForce::from_texts(layout, current::read(layout).map_or_else(|| read_texts(layout), Ok))
    }

    fn from_texts(layout: &Layout, texts: Result<Texts>) -> Result<InForce> {
        let parse = |texts: Texts| Ok((Settings::parse(&texts, &layout.config())?, texts));
        let gate = |(settings, texts): (Settings, Texts)| {
            if let Some(key) = settings.new_key() {
                version::require(layout.root(), version::SCHEDULER_6, &key)?;
            }
            Ok((settings, texts))
        };
        match texts.and_then(parse).and_then(gate) {
            Ok((settings, texts)) => Ok(InForce { settings, mistake: None, texts }),
            Err(error) if matches!(error, Error::Config(_) | Error::Refused(_)) || error.is_denied() => {
                let Some(texts) = read_accepted(layout)? else { return Err(error) };
                parse(texts).map(|(settings, texts)| InForce { settings, mistake: Some(error), texts })
            }
            Err(error) => Err(error),
        }
    }

    /// Keeps this version for the commands, and for the time when the files have a mistake. For the active master, after
    /// [`InForce::load`].
    pub fn accept(&self, layout: &Layout) -> Result<()> {
        if !read_accepted(layout).is_ok_and(|texts| texts.as_ref() == Some(&self.texts)) {
            let bytes = sealed::seal_json(ACCEPTED_KIND, &self.texts)?;
            Disk::default().publish(&layout.master(), ACCEPTED, &bytes, 0o644)?;
        }
        current::publish(layout, &self.texts)
    }
}

/// Creates the stock files that are missing.
pub fn create(disk: &Disk, layout: &Layout) -> Result<()> {
    STOCK.iter().try_for_each(|(name, text)| create_once(disk, &layout.config(), name, text, 0o644))
}
