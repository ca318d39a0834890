//! Room set aside on a disk for whoever must write when somebody else has filled it.
//!
//! A file holds it. Whoever has filled the disk would take what is given back, too, so it is lent: for one piece of work, as much as
//! that needs, and what is left is taken again at once. When there is plenty it is made whole.
//!
//! 1. A loan costs what the work wrote, and no more (`what_is_lent_is_taken_back`).
//! 2. Work for which there is no room is not begun (`what_is_lent_is_taken_back`).
//! 3. The last quarter is lent for a start only (`what_is_lent_is_taken_back`).
//! 4. Bricks of one process on one disk borrow in turns: what one takes back could be the other's loan (`one_disk_lends_to_one_at_a_time`).
//! 5. It is given up as a whole only when the disk is full (`given_up_when_full_and_made_again_with_room`).

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use super::lease::lock;

/// Name of the file.
pub const RESERVE_FILE: &str = "reserve";
/// Bytes set aside on a disk of some gigabytes: the databases of 64 bricks are opened with less.
const USUAL_BYTES: u64 = 64 << 20;
/// On a small one: enough for one flush of an index.
const SMALL_BYTES: u64 = 16 << 20;
/// Of a large one it is this part: what the index takes for a tenth of the disk.
const LARGE_PART: u64 = 4096;
/// And never more than this part of a tiny one.
const TINY_PART: u64 = 16;
/// This part of it is for starts.
const START_PART: u64 = 4;
/// The disk must have so many times what it lacks free before it is made whole.
const ROOM_TIMES: u64 = 4;
/// Work borrows unless so many bytes more are free than it needs: they may be on loan to another brick on the same disk.
const SPARE_BYTES: u64 = 64 << 20;
/// So many bytes more are lent: a full ext4 has its own records in blocks that it keeps back, and refills those first.
const OWED_BYTES: u64 = 256 << 10;
/// It grows by no less, in bytes.
const STEP_BYTES: u64 = 4096;

/// How full a disk is, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Space {
    total: u64,
    /// What a process without privileges can take.
    pub free: u64,
}

impl Space {
    /// Of the disk that a file or directory lies on.
    ///
    /// # Errors
    /// What the operating system says.
    pub fn of(path: &Path) -> io::Result<Space> {
        let found = statvfs(path)?;
        Ok(Space {
            total: found.f_blocks.saturating_mul(found.f_frsize),
            free: found.f_bavail.saturating_mul(found.f_frsize),
        })
    }

    /// Bytes to set aside here.
    pub fn reserve(self) -> u64 {
        let usual = (self.total / 100).clamp(SMALL_BYTES, USUAL_BYTES);
        usual.max(self.total / LARGE_PART).min(self.total / TINY_PART) / STEP_BYTES * STEP_BYTES
    }

    /// Whether so many bytes can be written without a loan.
    pub fn is_ample_for(self, bytes: u64) -> bool {
        self.free >= bytes.saturating_add(SPARE_BYTES)
    }
}

/// The room set aside in one directory.
#[derive(Debug)]
pub struct Reserve {
    dir: PathBuf,
}

impl Reserve {
    /// In this directory.
    pub fn in_dir(dir: &Path) -> Reserve {
        Reserve { dir: dir.to_owned() }
    }

    fn file(&self) -> PathBuf {
        self.dir.join(RESERVE_FILE)
    }

    /// How full the disk is now.
    ///
    /// # Errors
    /// What the operating system says.
    pub fn space(&self) -> io::Result<Space> {
        Space::of(&self.dir)
    }

    /// Does work that writes up to `bytes`; on a disk that is nearly full, in room that is lent for it.
    ///
    /// # Errors
    /// [`ErrorKind::StorageFull`] if there is not so much; what else the operating system says. The work was not begun then.
    pub fn lend<T>(&self, bytes: u64, work: impl FnOnce() -> T) -> io::Result<T> {
        let space = self.space()?;
        if space.is_ample_for(bytes) {
            Ok(work())
        } else {
            self.lend_above(space.reserve() / START_PART, bytes, work)
        }
    }

    /// The same for work without which nothing can be read.
    ///
    /// # Errors
    /// See [`Reserve::lend`].
    pub fn lend_to_start<T>(&self, bytes: u64, work: impl FnOnce() -> T) -> io::Result<T> {
        if self.space()?.is_ample_for(bytes) { Ok(work()) } else { self.lend_above(0, bytes, work) }
    }

    fn lend_above<T>(&self, floor: u64, bytes: u64, work: impl FnOnce() -> T) -> io::Result<T> {
        let turn = self.turn()?;
        let _turn = lock(&turn);
        let free = self.space()?.free;
        let file = match self.open(false) {
            Ok(file) => file,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory) => {
                return if free >= bytes { Ok(work()) } else { Err(ErrorKind::StorageFull.into()) };
            }
            Err(error) => return Err(error),
        };
        let held = file.metadata()?.len();
        let kept = (held.saturating_sub(bytes + OWED_BYTES) / STEP_BYTES * STEP_BYTES).max(floor.min(held));
        if held - kept + free < bytes {
            return Err(ErrorKind::StorageFull.into());
        }
        file.set_len(kept)?;
        if self.space()?.free < bytes {
            // It went to what the filesystem keeps for root, or is not counted yet: only taking it tells whether it can be had.
            if grow(&file, held)? - kept + self.space()?.free < bytes {
                return Err(ErrorKind::StorageFull.into());
            }
            file.set_len(kept)?;
        }
        let done = work();
        if let Err(error) = grow(&file, held) {
            tracing::warn!(file = %self.file().display(), %error, "room that was lent could not be set aside again");
        }
        Ok(done)
    }

    /// Rule 4: held by whoever changes a reserve on this disk.
    fn turn(&self) -> io::Result<Arc<Mutex<()>>> {
        static DISKS: Mutex<BTreeMap<u64, Arc<Mutex<()>>>> = Mutex::new(BTreeMap::new());
        let device = self.dir.metadata()?.dev();
        Ok(lock(&DISKS).entry(device).or_default().clone())
    }

    fn open(&self, create: bool) -> io::Result<File> {
        OpenOptions::new().write(true).create(create).mode(0o600).open(self.file())
    }

    /// Gives all of it up if the disk is full, for the start of something that knows nothing of loans; whether it did.
    ///
    /// # Errors
    /// If it cannot be told how full the disk is, or the file not be removed.
    pub fn give_up_if_full(&self) -> io::Result<bool> {
        self.give_up_in(self.space()?)
    }

    fn give_up_in(&self, space: Space) -> io::Result<bool> {
        if space.free >= space.reserve() {
            return Ok(false);
        }
        match std::fs::remove_file(self.file()) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            Err(error) if error.kind() == ErrorKind::IsADirectory => self.clear_place().map(|()| false),
            Err(error) => Err(error),
        }
    }

    /// Takes away an empty directory that is where the file belongs.
    fn clear_place(&self) -> io::Result<()> {
        std::fs::remove_dir(self.file()).map_err(|error| {
            let place = self.file();
            io::Error::new(
                error.kind(),
                format!("a directory is where Brickyard sets room aside: move {} away", place.display()),
            )
        })
    }

    /// Makes it whole if there is plenty of room; whether it is whole now.
    ///
    /// # Errors
    /// If the file cannot be made though there is room.
    pub fn set_aside(&self) -> io::Result<bool> {
        let turn = self.turn()?;
        let _turn = lock(&turn);
        self.set_aside_in(self.space()?)
    }

    fn set_aside_in(&self, space: Space) -> io::Result<bool> {
        let (path, bytes) = (self.file(), space.reserve());
        let have = path.metadata().map_or(0, |meta| meta.len());
        if have >= bytes {
            return Ok(true);
        }
        if space.free < ROOM_TIMES * (bytes - have) {
            return Ok(false);
        }
        if path.is_dir() {
            self.clear_place()?;
        }
        let file = self.open(true)?;
        let held = grow(&file, bytes)?;
        file.sync_all()?;
        Ok(held >= bytes)
    }
}

/// Makes a file so long, with blocks of its own, or as long as there is room for; returns its length.
fn grow(file: &File, bytes: u64) -> io::Result<u64> {
    let mut step = bytes;
    loop {
        let at = file.metadata()?.len();
        step = step.min(bytes.saturating_sub(at)) / STEP_BYTES * STEP_BYTES;
        if step == 0 {
            return Ok(at);
        }
        let taken = match fallocate(file, FallocateFlags::empty(), at, step) {
            // A filesystem that cannot reserve.
            Err(rustix::io::Errno::OPNOTSUPP) => file.write_all_at(&vec![0; step.min(1 << 20) as usize], at),
            taken => taken.map_err(io::Error::from),
        };
        match taken {
            Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                step /= 2
            }
            taken => taken?,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::tests::small::Small;
    use super::*;

    const MIB: u64 = 1 << 20;

    fn held(reserve: &Reserve) -> u64 {
        reserve.file().metadata().map_or(0, |meta| meta.len())
    }

    #[test]
    fn it_grows_with_the_disk() {
        let of = |mib| Space { total: mib * MIB, free: 0 }.reserve() / MIB;
        assert_eq!([64, 400, 3200, 100_000, 4 << 20].map(of), [4, 16, 32, 64, 1024]);
    }

    #[test]
    fn given_up_when_full_and_made_again_with_room() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = Reserve::in_dir(dir.path());
        let space = |free| Space { total: 1000 * MIB, free };
        assert!(!reserve.set_aside_in(space(63 * MIB)).unwrap() && held(&reserve) == 0);
        assert!(reserve.set_aside_in(space(64 * MIB)).unwrap() && held(&reserve) == 16 * MIB);
        assert!(reserve.file().metadata().unwrap().blocks() * 512 >= 16 * MIB, "nothing is set aside");
        assert!(!reserve.give_up_in(space(16 * MIB)).unwrap() && held(&reserve) == 16 * MIB);
        assert!(reserve.give_up_in(space(16 * MIB - 1)).unwrap() && held(&reserve) == 0);
        assert!(!reserve.give_up_in(space(0)).unwrap());
    }

    /// Rules 1 to 3, beside somebody who takes whatever is free between two loans.
    #[test]
    fn what_is_lent_is_taken_back() {
        let Some(disk) = Small::new(64) else { return };
        let reserve = Reserve::in_dir(disk.path());
        assert!(reserve.set_aside().unwrap());
        for number in 1..=2 {
            disk.fill();
            let write = || std::fs::write(disk.path().join(format!("work{number}")), vec![7; MIB as usize]);
            reserve.lend(2 * MIB, write).unwrap().unwrap();
            assert_eq!(held(&reserve), (4 - number) * MIB);
        }
        let refused = reserve.lend(2 * MIB, || panic!("begun without room")).unwrap_err();
        assert_eq!((refused.kind(), held(&reserve)), (ErrorKind::StorageFull, 2 * MIB));
        reserve.lend_to_start(2 * MIB, || ()).unwrap();
        disk.empty();
        assert!(reserve.set_aside().unwrap() && held(&reserve) == 4 * MIB);
    }

    /// Rule 4.
    #[test]
    fn one_disk_lends_to_one_at_a_time() {
        let Some(disk) = Small::new(64) else { return };
        let dirs = ["a", "b"].map(|name| disk.path().join(name));
        for dir in &dirs {
            std::fs::create_dir(dir).unwrap();
            assert!(Reserve::in_dir(dir).set_aside().unwrap());
        }
        disk.fill();
        let borrow = |dir: &Path| {
            let work = || {
                std::fs::write(dir.join("work"), vec![7; 2 * MIB as usize])
                    .and_then(|()| File::create(dir.join("work")))
            };
            for _ in 0..100 {
                Reserve::in_dir(dir).lend(2 * MIB, work).unwrap().unwrap();
            }
            assert_eq!(held(&Reserve::in_dir(dir)), 4 * MIB);
        };
        std::thread::scope(|scope| dirs.iter().for_each(|dir| drop(scope.spawn(|| borrow(dir)))));
    }

    /// An empty directory in its place goes; one with something in it is somebody's, and is named.
    #[test]
    fn a_directory_in_its_place_is_no_obstacle() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = Reserve::in_dir(dir.path());
        let space = |free| Space { total: 1 << 30, free };
        std::fs::create_dir(reserve.file()).unwrap();
        assert!(!reserve.give_up_in(space(0)).unwrap() && !reserve.file().exists());
        std::fs::create_dir(reserve.file()).unwrap();
        assert!(reserve.set_aside_in(space(1 << 30)).unwrap() && reserve.file().is_file());
        std::fs::remove_file(reserve.file()).unwrap();
        std::fs::create_dir_all(reserve.file().join("somebody's")).unwrap();
        let refused = reserve.set_aside_in(space(1 << 30)).unwrap_err().to_string();
        assert!(refused.contains(&format!("move {} away", reserve.file().display())), "{refused}");
    }
}
