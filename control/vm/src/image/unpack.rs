//! Takes an imported file apart, layer by layer, until a disk or a CD is left.
//!
//! Each layer is a file in the staged directory, and replaces the one before it. The first is a copy of the source, which
//! could change after a check.
//!
//! 1. No name from inside a file becomes a path (`no_archive_leads_to_another_file`).
//! 2. No layer after the first exceeds the limit. A size that the format states is refused before any of it is unpacked
//!    (`a_size_past_the_limit_is_refused`).
//! 3. Unpacking stops once the content passes the size that its format states (`a_bomb_is_refused_early`).

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use files::disk::Disk;
use files::staging::Staging;
use files::{At, Error, Result, units};

use super::copy::{Progress, copy, copy_from, interrupted, open_source, read_soon};
use super::estimate::Estimator;
use super::format::Format;
use super::recognize::{Compression, Content, recognize};
use super::tool::{INPUT, Outcome, Tool};
use super::{Firmware, Import, Part, READ_ONLY};

/// The default limit on an unpacked file, and on the capacity of a converted disk.
pub const UNPACKED_MAX: u64 = 256 << 30;
/// A compressed OVA with a compressed disk has four.
const LAYERS_MAX: usize = 6;
const GZIP: &str = "gzip";

/// What a layer says about the size of the next one.
#[derive(Debug)]
pub(super) enum Expected<'a> {
    Exactly(u64),
    AtLeast(u64, Option<Estimator<'a>>),
}

/// One form of the imported file.
#[derive(Debug)]
pub(super) struct Layer {
    pub file: File,
    pub path: PathBuf,
    pub part: Part,
}

/// The last layer.
#[derive(Debug)]
pub(super) struct Unpacked {
    pub layer: Layer,
    pub format: Format,
    pub is_iso: bool,
}

/// The state of one import.
pub(super) struct Unpacker<'a, 'p> {
    pub staging: &'a Staging,
    pub import: &'a Import,
    pub progress: &'a mut Progress<'p>,
    /// What an OVA says that its guest boots with.
    pub firmware: Option<Firmware>,
    /// The member that the user has chosen, until an archive has used it.
    pub member: Option<&'a str>,
    layers: usize,
}

impl<'a, 'p> Unpacker<'a, 'p> {
    pub fn new(staging: &'a Staging, import: &'a Import, progress: &'a mut Progress<'p>) -> Self {
        Unpacker { staging, import, progress, firmware: None, member: import.member.as_deref(), layers: 0 }
    }

    pub fn refuse<T>(&self, reason: String) -> Result<T> {
        Err(Error::Format { path: self.import.disk.clone(), reason })
    }

    pub fn unpack(&mut self) -> Result<Unpacked> {
        let (source, (file, path)) = (&self.import.disk, self.create(READ_ONLY)?);
        let part = copy(&mut open_source(source)?, source, Some(&file), self.progress)?;
        let mut layer = Layer { file, path, part };
        loop {
            let content = match self.import.raw {
                true => Content::Raw,
                false => recognize(&layer.file).at("read the copy of", &self.import.disk)?,
            };
            let inner = match content {
                Content::Refused(reason) if self.layers == 1 => return self.refuse(reason),
                Content::Refused(reason) => return self.refuse(format!("unpacked, {reason}")),
                Content::Raw | Content::Qcow2 | Content::Iso if self.member.is_some() => {
                    return self.refuse("it is no archive, so --member does not apply".into());
                }
                Content::Raw | Content::Qcow2 | Content::Iso => {
                    let format = if content == Content::Qcow2 { Format::Qcow2 } else { Format::Raw };
                    return Ok(Unpacked { layer, format, is_iso: content == Content::Iso });
                }
                _ if self.layers >= LAYERS_MAX => {
                    return self.refuse(format!("it has more than {LAYERS_MAX} layers"));
                }
                Content::Compressed(compression) => self.decompress(&layer.file, compression)?,
                Content::Tar => self.untar(&layer.file)?,
                Content::Zip => self.unzip(&layer.file)?,
                Content::Foreign(foreign) => self.convert(&layer.file, foreign)?,
            };
            Disk::default().remove(&std::mem::replace(&mut layer, inner).path)?;
        }
    }

    /// The file of the next layer.
    pub fn create(&mut self, mode: u32) -> Result<(File, PathBuf)> {
        self.layers += 1;
        let name = format!("layer-{}", self.layers);
        Ok((self.staging.create(&name, mode)?, self.staging.path().join(name)))
    }

    fn limit(&self) -> u64 {
        self.import.size_max.unwrap_or(UNPACKED_MAX)
    }

    pub fn check_size(&self, size: u64) -> Result<()> {
        if size <= self.limit() {
            return Ok(());
        }
        self.refuse(format!(
            "its content has at least {}, and the limit is {}; --max-size raises it",
            units::size(size),
            units::size(self.limit())
        ))
    }

    /// Makes the next layer from `read`, which returns `None` if it has nothing yet.
    fn fill(
        &mut self,
        expected: Expected<'_>,
        mut read: impl FnMut(&mut [u8]) -> std::io::Result<Option<usize>>,
    ) -> Result<Layer> {
        let (stated, most, mut estimator) = match expected {
            Expected::Exactly(size) => (size, size, None),
            Expected::AtLeast(size, estimator) => (size, self.limit(), estimator),
        };
        self.check_size(stated)?;
        let ((file, path), mut size, mut excess) = (self.create(READ_ONLY)?, 0, None);
        let bounded = |buffer: &mut [u8]| {
            excess = estimator.as_mut().map_or(Ok(None), |estimator| estimator.excess(size))?;
            let length = if size > most || excess.is_some() { Some(0) } else { read(buffer)? };
            size += length.unwrap_or(0) as u64;
            Ok(length)
        };
        let part = copy_from(bounded, stated, &self.import.disk, Some(&file), self.progress)?;
        self.check_size(part.size)?;
        match excess {
            Some(estimate) => self.refuse(format!(
                "its content has an estimated {}, and the limit is {}; with --max-size, only the true size counts",
                units::size(estimate),
                units::size(most)
            )),
            None if part.size > most => {
                self.refuse(format!("it is corrupt: its content has more than the {most} bytes that it states"))
            }
            None => Ok(Layer { file, path, part }),
        }
    }

    /// Makes the next layer from a reader that never waits.
    pub fn fill_from(&mut self, size: u64, mut from: impl Read) -> Result<Layer> {
        let layer = self.fill(Expected::Exactly(size), |buffer| from.read(buffer).map(Some))?;
        if layer.part.size == size { Ok(layer) } else { self.refuse("it is truncated".into()) }
    }

    /// Makes the next layer from the standard output of a program.
    pub fn fill_by(
        &mut self,
        program: &'static str,
        args: &[&str],
        input: &File,
        expected: Expected<'_>,
    ) -> Result<Layer> {
        let mut tool = Tool::start(program, args, input, Stdio::piped())?;
        let mut pipe = tool.pipe()?;
        let layer = self.fill(expected, |buffer| read_soon(&mut pipe, buffer))?;
        let outcome = tool.wait(|| interrupted((self.progress)(layer.part.size, 0)))?;
        // gzip warns of bytes after an intact stream. OpenWrt puts its signature there.
        let is_warning = program == GZIP && outcome.status.code() == Some(2);
        if is_warning { Ok(layer) } else { self.check_outcome(&outcome).map(|()| layer) }
    }

    /// Runs a program that reads `input`, and returns its end and its standard output.
    pub fn ask(&mut self, program: &'static str, args: &[&str], input: &File) -> Result<(Outcome, Vec<u8>)> {
        Tool::ask(program, args, input, || interrupted((self.progress)(0, 0)))
    }

    pub fn check_outcome(&self, outcome: &Outcome) -> Result<()> {
        match outcome.status.success() {
            true => Ok(()),
            false => self.refuse(format!("it is truncated or corrupt; {}", outcome.said)),
        }
    }

    fn decompress(&mut self, file: &File, compression: Compression) -> Result<Layer> {
        // An estimate can be wrong, so it never overrules the user's limit.
        let estimator =
            self.import.size_max.is_none().then(|| Estimator::new(file, compression, UNPACKED_MAX));
        match compression {
            Compression::Gzip => self.fill_by(GZIP, &["-dc"], file, Expected::AtLeast(0, estimator)),
            Compression::Bzip2 { .. } => {
                self.fill_by("bzip2", &["-dc"], file, Expected::AtLeast(0, estimator))
            }
            Compression::Zstd(first) => {
                let expected = Expected::AtLeast(first.unwrap_or(0), estimator);
                self.fill_by("zstd", &["-dc", "--long=31"], file, expected)
            }
            Compression::Xz => {
                let (outcome, list) = self.ask("xz", &["--robot", "--list", INPUT], file)?;
                self.check_outcome(&outcome)?;
                let list = String::from_utf8_lossy(&list);
                let totals = list.lines().find(|line| line.starts_with("totals\t"));
                let stated = totals.and_then(|line| line.split('\t').nth(4)?.parse().ok());
                let expected = stated.map_or(Expected::AtLeast(0, estimator), Expected::Exactly);
                self.fill_by("xz", &["-dc", "--memlimit-decompress=2GiB"], file, expected)
            }
        }
    }

    pub fn source(&self) -> &'a Path {
        &self.import.disk
    }
}
