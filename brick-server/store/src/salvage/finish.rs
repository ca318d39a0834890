//! The end of a run: names the files, sets their lengths, writes the layered and the alternative files, and fills the report.
//!
//! All of this follows from the saved state, so the order of the bricks does not matter.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};

use super::copies::{Placement, Source};
use super::extract::Output;
use super::layers::Stacks;
use super::state::{STATE_DIR, State};
use super::{Partial, Report, SalvageError, at};
use crate::state::path_hints;

/// The composed files in which each data number is a layer, and whether it is the lowest one there.
type Uses = BTreeMap<u64, Vec<(PathBuf, bool)>>;

/// A path below the output.
pub fn path_of(out: &Path, place: &[u8]) -> PathBuf {
    out.join(OsStr::from_bytes(place))
}

/// Turns a path from a brick into one that cannot leave the output.
fn below(name: &[u8]) -> Option<PathBuf> {
    let parts = Path::new(OsStr::from_bytes(name)).components().filter_map(|part| match part {
        Component::Normal(part) => Some(part),
        _ => None,
    });
    let path: PathBuf = parts.collect();
    let first = path.components().next()?;
    (first.as_os_str() != STATE_DIR && !name.contains(&0)).then_some(path)
}

/// `path` with a suffix.
fn with(path: &Path, more: &str) -> PathBuf {
    let mut out = path.as_os_str().to_owned();
    out.push(more);
    out.into()
}

/// The candidate paths of a file, best first. It prefers the bricks whose copy of the first chunk is in the file, and
/// among their paths the smallest.
fn candidates(state: &State, stacks: &Stacks, ino: u64) -> Vec<PathBuf> {
    let plain = PathBuf::from(format!("ino-{ino}"));
    let Some(names) = state.names.get(&ino).filter(|_| stacks.is_top(ino)) else { return vec![plain] };
    let first = state.chunks.range((ino, 0)..=(ino, u64::MAX)).next();
    let counts = first
        .into_iter()
        .flat_map(|(_, variants)| variants)
        .filter(|variant| variant.place == Placement::Main);
    let sources: BTreeSet<Source> =
        counts.flat_map(|variant| &variant.copies).map(|copy| copy.source).collect();
    let best = names.iter().filter(|(source, _)| sources.contains(source)).map(|(_, name)| name).min();
    let Some(name) = best.or(names.values().min()).and_then(|name| below(path_hints::split(name).0)) else {
        return vec![plain];
    };
    let beside = with(&name, &format!(".ino-{ino}"));
    vec![name, beside, plain]
}

impl Output {
    /// Completes the output and saves the state.
    pub fn finish(mut self, report: &mut Report) -> Result<(), SalvageError> {
        self.close();
        for path in std::mem::take(&mut self.state.alternatives) {
            let path = path_of(&self.out, &path);
            match fs::remove_file(&path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(at(&path)(error)),
                _ => {}
            }
        }
        self.shorten()?;
        self.close();
        let stacks = Stacks::of(&self.state);
        self.name(&stacks)?;
        self.set_lengths()?;
        let uses = self.write_layered(&stacks)?;
        self.write_alternatives(report)?;
        self.fill_report(&stacks, &uses, report);
        self.state.busy = false;
        self.state.save(&self.out)
    }

    /// Moves a chunk to a side file if a brick has removed it but still has other chunks of the file. That indicates a
    /// truncation, but the file may have grown again since.
    fn shorten(&mut self) -> Result<(), SalvageError> {
        let keys: Vec<(u64, u64)> = self.state.gone.keys().copied().collect();
        for key in keys {
            let has_other = |source: Source| {
                let chunks = self.state.chunks.range((key.0, 0)..=(key.0, u64::MAX));
                chunks
                    .flat_map(|(_, variants)| variants)
                    .any(|c| c.copies.iter().any(|copy| copy.source == source))
            };
            let removed = self.state.removed(key).into_iter().filter(|(source, _)| has_other(*source));
            let Some(version) = removed.map(|(_, version)| version).max() else { continue };
            let Some(mut variants) = self.state.chunks.remove(&key) else { continue };
            let goes = |variant: &super::copies::Variant| {
                variant.place == Placement::Main && variant.version() <= version
            };
            if variants.iter().any(goes) {
                let wanted = |variant: &super::copies::Variant| {
                    if goes(variant) { Placement::Side } else { variant.place }
                };
                let wanted: Vec<Placement> = variants.iter().map(wanted).collect();
                self.put(key, &mut variants, &wanted, None)?;
            }
            self.state.chunks.insert(key, variants);
        }
        Ok(())
    }

    /// Names every file. If two have the same path, the higher inode gets its number as a suffix.
    fn name(&mut self, stacks: &Stacks) -> Result<(), SalvageError> {
        let mut taken = BTreeSet::new();
        let mut moved = Vec::new();
        let inos: Vec<u64> = self.state.paths.keys().copied().collect();
        for ino in inos {
            let candidates = if stacks.is_part(ino) {
                vec![Path::new(STATE_DIR).join(format!("layer-{ino}"))]
            } else {
                candidates(&self.state, stacks, ino)
            };
            let Some(now) = self.state.paths.get_mut(&ino) else { continue };
            let candidate = candidates.iter().find(|candidate| !taken.contains(*candidate));
            let is_there =
                candidate.is_some_and(|candidate| candidate.as_os_str().as_bytes() == now.as_slice());
            taken.extend(candidate.cloned());
            if !is_there {
                // Move it aside first, because files may swap names.
                let path = path_of(&self.out, now);
                *now = format!("{STATE_DIR}/new-{ino}").into_bytes();
                let aside = path_of(&self.out, now);
                fs::rename(&path, &aside).map_err(at(&path))?;
                moved.push((ino, candidates));
            }
        }
        for (ino, candidates) in moved {
            let from = self.out.join(STATE_DIR).join(format!("new-{ino}"));
            let mut refused = None;
            for candidate in candidates {
                let to = self.out.join(&candidate);
                if fs::symlink_metadata(&to).is_ok() {
                    refused = Some((to, std::io::ErrorKind::AlreadyExists.into()));
                    continue;
                }
                let made = to.parent().map_or(Ok(()), fs::create_dir_all);
                match made.and_then(|()| fs::rename(&from, &to)) {
                    Ok(()) => {
                        self.state.paths.insert(ino, candidate.into_os_string().into_vec());
                        refused = None;
                        break;
                    }
                    // The path is too long or conflicts with another file's. Try the next candidate.
                    Err(error) => refused = Some((to, error)),
                }
            }
            if let Some((path, error)) = refused {
                return Err(at(&path)(error));
            }
        }
        Ok(())
    }

    /// The length of a file if the chunks in `instead` had the given lengths.
    fn len_of(&self, ino: u64, instead: &BTreeMap<u64, u32>) -> u64 {
        let chunks = self.state.chunks.range((ino, 0)..=(ino, u64::MAX));
        let ends = chunks.filter_map(|(key, variants)| {
            let main =
                variants.iter().find(|variant| variant.place == Placement::Main).map(|variant| variant.len);
            let len = instead.get(&key.1).copied().or(main)?;
            Some(key.1 * u64::from(self.state.chunk_bytes) + u64::from(len))
        });
        ends.max().unwrap_or(0)
    }

    /// Gives every file its length.
    fn set_lengths(&self) -> Result<(), SalvageError> {
        for (ino, place) in &self.state.paths {
            let path = path_of(&self.out, place);
            let len = self.len_of(*ino, &BTreeMap::new());
            if fs::metadata(&path).map_err(at(&path))?.len() != len {
                let file = OpenOptions::new().write(true).open(&path).map_err(at(&path))?;
                file.set_len(len).map_err(at(&path))?;
            }
        }
        Ok(())
    }

    /// Creates a file that the next run writes again, under the first path that is possible.
    fn create(
        &mut self,
        candidates: impl IntoIterator<Item = PathBuf>,
    ) -> Result<(PathBuf, File), SalvageError> {
        let mut refused = (self.out.clone(), std::io::ErrorKind::AlreadyExists.into());
        for candidate in candidates {
            let path = self.out.join(&candidate);
            let made = path.parent().map_or(Ok(()), fs::create_dir_all);
            match made.and_then(|()| File::create_new(&path)) {
                Ok(file) => {
                    self.state.alternatives.insert(candidate.as_os_str().as_bytes().to_vec());
                    return Ok((candidate, file));
                }
                // The path is too long or taken.
                Err(error) => refused = (path, error),
            }
        }
        Err(at(&refused.0)(refused.1))
    }

    /// Writes the files that have several layers.
    fn write_layered(&mut self, stacks: &Stacks) -> Result<Uses, SalvageError> {
        let mut uses = Uses::new();
        for (top, layers) in &stacks.composed {
            let (place, file) = self.create(candidates(&self.state, stacks, *top))?;
            self.compose(layers, &file, &self.out.join(&place))?;
            for layer in layers {
                uses.entry(layer.data.0).or_default().push((place.clone(), layer.limit == 0));
            }
        }
        Ok(uses)
    }

    /// Writes an alternative file for each brick that has variants in side files.
    fn write_alternatives(&mut self, report: &mut Report) -> Result<(), SalvageError> {
        let mut beside: BTreeMap<(u64, Source), BTreeMap<u64, (u32, PathBuf)>> = BTreeMap::new();
        for (key, variants) in &self.state.chunks {
            for variant in variants.iter().filter(|variant| variant.place == Placement::Side) {
                let Some(source) = variant.copies.iter().map(|copy| copy.source).min() else { continue };
                let bytes = (variant.len, self.state.side(&self.out, *key, variant));
                beside.entry((key.0, source)).or_default().insert(key.1, bytes);
            }
        }
        for ((ino, source), chunks) in beside {
            let Some(place) = self.state.paths.get(&ino) else { continue };
            let main = path_of(Path::new(""), place);
            let label = self.state.label(source);
            let candidates = [
                with(&main, &format!(".from-{label}")),
                with(&main, &format!(".ino-{ino}.from-{label}")),
                PathBuf::from(format!("ino-{ino}.from-{label}")),
            ];
            let (candidate, file) = self.create(candidates)?;
            let path = self.out.join(&candidate);
            let from = self.out.join(&main);
            fs::copy(&from, &path).map_err(at(&path))?;
            let lens = chunks.iter().map(|(index, (len, _))| (*index, *len)).collect();
            file.set_len(self.len_of(ino, &lens)).map_err(at(&path))?;
            for (index, (len, side)) in &chunks {
                let bytes = fs::read(side).map_err(at(side))?;
                let start = index * u64::from(self.state.chunk_bytes);
                file.write_all_at(&bytes, start).map_err(at(&path))?;
                self.clear_behind(&file, (ino, *index), *len).map_err(at(&path))?;
            }
            report.partial.entry(main).or_default().kept.push(candidate);
        }
        Ok(())
    }

    /// Clears the tail of a longer chunk after a shorter one has replaced it.
    fn clear_behind(&self, file: &File, key: (u64, u64), len: u32) -> std::io::Result<()> {
        let variants = self.state.chunks.get(&key).into_iter().flatten();
        let main = variants
            .filter(|variant| variant.place == Placement::Main)
            .map(|variant| variant.len)
            .max()
            .unwrap_or(0);
        let end = file.metadata()?.len();
        let start = key.1 * u64::from(self.state.chunk_bytes);
        let (from, to) = (start + u64::from(len), end.min(start + u64::from(main)));
        if from < to { file.write_all_at(&vec![0; (to - from) as usize], from) } else { Ok(()) }
    }

    /// Adds the defects of all files to the report.
    fn fill_report(&self, stacks: &Stacks, uses: &Uses, report: &mut Report) {
        let chunk_bytes = u64::from(self.state.chunk_bytes);
        let mut ours = BTreeSet::new();
        for (ino, place) in &self.state.paths {
            let path = path_of(Path::new(""), place);
            let mut partial = report.partial.remove(&path).unwrap_or_default();
            let (mut seen, mut last) = (0, None);
            for (key, variants) in self.state.chunks.range((*ino, 0)..=(*ino, u64::MAX)) {
                partial.older |= variants.iter().any(|variant| variant.copies.iter().any(|copy| copy.older));
                let here = self.seen.contains(key);
                seen += u64::from(here);
                last = if here { Some(key.1) } else { last };
                let mine = variants.iter().filter(|variant| variant.place != Placement::None && here);
                let mine =
                    mine.filter(|variant| variant.copies.iter().any(|copy| copy.source == self.source));
                let bad = mine.flat_map(|variant| &variant.bad);
                partial.bad_blocks.extend(bad.map(|block| key.1 * chunk_bytes + u64::from(*block) * 4096));
                if !variants.is_empty() {
                    let removed = self.state.removed(*key).into_iter();
                    partial.removed_on.extend(removed.map(|(source, _)| self.state.label(source)));
                }
            }
            let own = (!stacks.is_part(*ino)).then_some((path, true));
            for (path, is_lowest) in uses.get(ino).into_iter().flatten().cloned().chain(own) {
                ours.extend(last.map(|_| path.clone()));
                // A higher layer has only the chunks that were written.
                partial.absent_chunks = last.filter(|_| is_lowest).map_or(0, |last| last + 1 - seen);
                if partial != Partial::default() {
                    report.partial.entry(path).or_default().add(&partial);
                }
            }
        }
        report.bricks = self.state.sources.len() as u64;
        report.files = ours.len() as u64;
        report.whole = ours.iter().filter(|path| !report.partial.contains_key(*path)).count() as u64;
    }
}
