//! A thread that acts as an ordinary user in the control directory of one machine.
//!
//! It is root only to stand in for others: it makes the files that another user has left within its reach, and the hard
//! links that the kernel would allow with `fs.protected_hardlinks = 0`.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use brickyard_tests::fleet::{ROOT, WORK};
use brickyard_tests::kernel::{self, RangeLock};
use brickyard_tests::run::NOBODY;
use brickyard_tests::seed::Rng;
use rustix::fs::{Access, CWD, FileType, FlockOperation, Gid, Mode, OFlags, RenameFlags, Uid};
use rustix::io::Errno;
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use super::forgery::{Forger, proof_of};

/// The second ordinary user: `daemon`.
pub const VICTIM: u32 = 1;
/// The mode of a genuine proof.
const PROOF: u32 = 0o1700;
/// The most files that one player keeps locked.
const LOCKED_MAX: usize = 300;
/// How the kernel refuses a move, or reports that another process was faster.
const REFUSALS: [Errno; 13] = [
    Errno::PERM,
    Errno::ACCESS,
    Errno::NOENT,
    Errno::EXIST,
    Errno::NOTDIR,
    Errno::ISDIR,
    Errno::NOTEMPTY,
    Errno::LOOP,
    Errno::INVAL,
    Errno::NXIO,
    Errno::AGAIN,
    Errno::NAMETOOLONG,
    Errno::STALE,
];

type Move = fn(&mut Player) -> io::Result<()>;

/// The moves. A player makes each one before it repeats any.
const MOVES: [(&str, Move); 18] = [
    ("forge a job", Player::forge_job),
    ("submit a job of its own", Player::submit),
    ("forge a signed job", Player::forge_signed_job),
    ("submit a job beside its claim", Player::submit_beside_claim),
    ("forge a command", Player::forge_command),
    ("forge a VM request", Player::forge_vm_request),
    ("forge a metric", Player::forge_metric),
    ("record requests", Player::record),
    ("replay a request", Player::replay),
    ("lease a request", Player::lease),
    ("squat", Player::squat),
    ("litter", Player::litter),
    ("replace", Player::replace),
    ("exchange", Player::exchange),
    ("rename", Player::rename),
    ("link", Player::link),
    ("nest", Player::nest),
    ("lock", Player::lock_one),
];

/// What a walk of the control directory has found.
#[derive(Debug, Default)]
struct Survey {
    /// The directories that the player may write. It may not write their parents, so it cannot replace them.
    writable: Vec<PathBuf>,
    /// Everything that it can name, except what lies below the entries of those directories.
    entries: Vec<PathBuf>,
}

/// A hard link to another user's request, and the path at which that user had put it.
pub type Recording = (PathBuf, PathBuf);

#[derive(Debug)]
pub struct Player {
    rng: Rng,
    forger: Forger,
    /// Its own directory on the mount.
    home: PathBuf,
    survey: Survey,
    /// The indices of the moves that are left in this round.
    deck: Vec<usize>,
    /// The files that it has locked, by inode.
    locked: BTreeMap<u64, File>,
    recordings: Vec<Recording>,
    /// The most levels of a tree.
    depth_max: u64,
    /// How many moves the kernel has allowed.
    allowed: u64,
}

/// `None` if the kernel has refused.
fn attempt<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if Errno::from_io_error(&error).is_some_and(|errno| REFUSALS.contains(&errno)) => Ok(None),
        other => other.map(Some),
    }
}

/// Changes the effective user of this thread. The saved user stays root.
fn act_as(uid: u32) -> io::Result<()> {
    Ok(set_thread_res_uid(Uid::from_raw(NOBODY), Uid::from_raw(uid), Uid::ROOT)?)
}

fn as_root<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    act_as(0)?;
    let result = work();
    act_as(NOBODY).and(result)
}

/// Follows no symbolic link, and waits for no FIFO or lease.
fn open(path: &Path, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)?.into())
}

fn write_new(path: &Path, content: &str, mode: u32) -> io::Result<()> {
    let mut file = open(path, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
    file.write_all(content.as_bytes())?;
    file.set_permissions(Permissions::from_mode(mode))
}

fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    Ok(rustix::fs::renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?)
}

fn make_directory(path: &Path, mode: u32) -> io::Result<()> {
    fs::create_dir(path).and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode)))
}

/// The entries of a directory, or none if the player may not list it.
fn list(dir: &Path) -> io::Result<Vec<fs::DirEntry>> {
    let mut entries: Vec<_> = attempt(fs::read_dir(dir).and_then(Iterator::collect))?.unwrap_or_default();
    entries.sort_by_key(fs::DirEntry::file_name);
    Ok(entries)
}

fn control(path: &str) -> PathBuf {
    Path::new(ROOT).join(path)
}

impl Survey {
    fn walk(&mut self, dir: &Path) -> io::Result<()> {
        let is_writable = rustix::fs::access(dir, Access::WRITE_OK | Access::EXEC_OK).is_ok();
        self.writable.extend(is_writable.then(|| dir.to_owned()));
        for entry in list(dir)? {
            self.entries.push(entry.path());
            if !is_writable && attempt(entry.file_type())?.is_some_and(|kind| kind.is_dir()) {
                self.walk(&entry.path())?;
            }
        }
        Ok(())
    }
}

impl Player {
    /// Turns the calling thread into the user `nobody` on the machine whose root directory is `machine`.
    pub fn enter(machine: &Path, seed: u64, forger: Forger, recordings: Vec<Recording>) -> Result<Player> {
        kernel::own_files()?;
        kernel::own_root(machine)?;
        let gid = Gid::from_raw(NOBODY);
        set_thread_groups(&[])?;
        set_thread_res_gid(gid, gid, gid)?;
        act_as(NOBODY)?;
        let home = Path::new(WORK).join(format!("player-{seed}"));
        fs::create_dir(&home)?;
        let (rng, (survey, deck, locked)) = (Rng::new(seed), Default::default());
        Ok(Player { rng, forger, home, survey, deck, locked, recordings, depth_max: 0, allowed: 0 })
    }

    /// Makes so many moves.
    pub fn play(&mut self, moves: u64) -> Result<()> {
        (self.depth_max, self.allowed) = (3 * moves, 0);
        for _ in 0..moves {
            if self.deck.is_empty() {
                self.look_around()?;
                self.deck = Vec::from_iter(0..MOVES.len());
            }
            let card = self.rng.below(self.deck.len() as u64) as usize;
            let (name, make) = MOVES[self.deck.swap_remove(card)];
            self.allowed +=
                u64::from(attempt(make(self)).with_context(|| format!("cannot {name}"))?.is_some());
        }
        ensure!(self.allowed > 0, "all {moves} moves were refused");
        Ok(())
    }

    /// Locks all that it can open, and keeps the locks.
    pub fn lock_everything(&mut self) -> Result<()> {
        self.look_around()?;
        let mut entries = self.survey.entries.clone();
        // The files of the daemons come last, so that no litter displaces them.
        entries.sort_by_key(|path| !self.survey.writable.iter().any(|dir| path.starts_with(dir)));
        self.locked.clear();
        for path in entries.iter().rev().take(LOCKED_MAX) {
            attempt(self.lock(path)).with_context(|| format!("cannot lock {}", path.display()))?;
        }
        ensure!(!self.locked.is_empty(), "nothing could be opened");
        Ok(())
    }

    fn look_around(&mut self) -> Result<()> {
        self.survey = Survey::default();
        self.survey.walk(Path::new(ROOT))?;
        ensure!(self.survey.writable.contains(&control("jobs/incoming")), "{:?}", self.survey.writable);
        Ok(())
    }

    fn choose<T: Clone>(&mut self, items: &[T]) -> io::Result<T> {
        Ok(self.rng.pick(items).ok_or(Errno::NOENT)?.clone())
    }

    fn unique(&mut self) -> String {
        format!("{:x}", self.rng.bits())
    }

    /// An unused path in its own directory.
    fn at_home(&mut self) -> PathBuf {
        let name = self.unique();
        self.home.join(name)
    }

    fn command_path(&mut self) -> PathBuf {
        control(&format!("jobs/incoming/cmd.{}", self.unique()))
    }

    fn any_directory(&mut self) -> io::Result<PathBuf> {
        Ok(self.rng.pick(&self.survey.writable).ok_or(Errno::NOENT)?.clone())
    }

    fn any_entry(&mut self) -> io::Result<PathBuf> {
        Ok(self.rng.pick(&self.survey.entries).ok_or(Errno::NOENT)?.clone())
    }

    /// What lies in a writable directory at this moment, or else a name there.
    fn any_present(&mut self) -> io::Result<PathBuf> {
        let dir = self.any_directory()?;
        let paths = Vec::from_iter(list(&dir)?.iter().map(fs::DirEntry::path));
        if paths.is_empty() { Ok(dir.join(self.any_name()?)) } else { self.choose(&paths) }
    }

    /// The lowest job number that is not claimed.
    fn next_number(&mut self) -> io::Result<u64> {
        let first = attempt(fs::read_to_string(control("jobs/first-id")))?;
        let first = first.and_then(|text| text.lines().next()?.parse().ok()).unwrap_or(1);
        let claims = Vec::from_iter(list(&control("jobs/ids"))?.iter().map(fs::DirEntry::file_name));
        let mut numbers = first..u64::MAX;
        Ok(numbers.find(|id| !claims.contains(&id.to_string().into())).unwrap_or(first))
    }

    fn any_name(&mut self) -> io::Result<OsString> {
        let unique = self.unique();
        Ok(match self.rng.below(9) {
            0 => self.next_number()?.to_string().into(),
            1 => format!("job.{}", self.next_number()?).into(),
            2 => format!("job.{}", self.rng.bits()).into(),
            3 => format!("cmd.{unique}").into(),
            4 => format!(".tmp.{unique}").into(),
            5 => OsString::from_vec([b"cmd.\xff\xfe", unique.as_bytes()].concat()),
            6 => format!("cmd.{unique:x<251}").into(),
            7 => format!("-{unique}\n\u{e9} $(x)").into(),
            _ => self.any_entry()?.file_name().unwrap_or_default().to_owned(),
        })
    }

    fn any_path(&mut self) -> io::Result<PathBuf> {
        Ok(self.any_directory()?.join(self.any_name()?))
    }

    /// Makes an entry of its own, of any type.
    fn make_anything(&mut self, path: &Path) -> io::Result<()> {
        let special = |kind| Ok(rustix::fs::mknodat(CWD, path, kind, Mode::RUSR | Mode::WUSR, 0)?);
        match self.rng.below(7) {
            0 => special(FileType::Fifo),
            1 => special(FileType::Socket),
            2 => symlink(self.any_entry()?, path),
            3 => symlink(path, path),
            4 => fs::create_dir(path).and_then(|()| fs::create_dir(path.join("full"))),
            5 => open(path, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?.set_len(1 << 32),
            _ => write_new(path, &self.forger.deletion(), self.choose(&[0o000, 0o600, 0o666])?),
        }
    }

    /// Leaves a file of `owner` in the player's directory. The player has chosen its content.
    fn bait_file(&mut self, owner: u32, content: &str) -> io::Result<PathBuf> {
        let (path, mode) = (self.at_home(), self.choose(&[0o600, 0o600, 0o660, 0o666])?);
        write_new(&path, content, mode)?;
        as_root(|| chown(&path, Some(owner), None)).map(|()| path)
    }

    /// The same for a directory. The kernel lets the player move it elsewhere only if the player may write it.
    fn bait_directory(&mut self, owner: u32) -> io::Result<PathBuf> {
        let (path, mode) = (self.at_home(), self.choose(&[0o700, 0o777, PROOF, 0o1770, 0o1777])?);
        make_directory(&path, mode)?;
        as_root(|| chown(&path, Some(owner), None)).map(|()| path)
    }

    /// Puts a file of `owner` with this content at `path`.
    fn plant(&mut self, owner: u32, content: &str, path: &Path) -> io::Result<()> {
        let bait = self.bait_file(owner, content)?;
        match self.rng.below(4) {
            0 => as_root(|| fs::hard_link(&bait, path)),
            1 => as_root(|| fs::hard_link(&bait, path)).and_then(|()| fs::remove_file(&bait)),
            _ => fs::rename(&bait, path),
        }
    }

    /// Sends a request in the name of root or of the other user, with an imitation of its proof.
    fn forge(&mut self, owner: u32, content: &str, path: &Path) -> io::Result<()> {
        let (proof, bait) = (proof_of(path, content), self.bait_directory(owner)?);
        attempt(match self.rng.below(5) {
            0 => make_directory(&proof, PROOF),
            1 => symlink(&bait, &proof),
            2 => self.plant(owner, "", &proof),
            3 => fs::create_dir(&proof).and_then(|()| exchange(&bait, &proof)),
            _ => fs::rename(&bait, &proof),
        })?;
        self.plant(owner, content, path)
    }

    /// Hands in a job of its own as `qsub` does, after `prepare` has seen the file.
    fn submit_with(&mut self, prepare: fn(&mut Player, &Path) -> io::Result<()>) -> io::Result<()> {
        let id = self.next_number()?;
        let path = control(&format!("jobs/ids/{id}"));
        let mut claim = open(&path, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
        claim.write_all(self.forger.submission(id, &NOBODY.to_string()).as_bytes())?;
        drop(claim);
        prepare(self, &path)
    }

    fn submit(&mut self) -> io::Result<()> {
        self.submit_with(|_, _| Ok(()))
    }

    /// The same as `qsub` does it below cluster version 4.
    fn submit_beside_claim(&mut self) -> io::Result<()> {
        let (file, id) = (self.at_home(), self.next_number()?);
        let path = control(&format!("jobs/incoming/job.{id}"));
        let content = self.forger.submission(id, &NOBODY.to_string());
        write_new(&control(&format!("jobs/ids/{id}")), "", 0o644)?;
        make_directory(&proof_of(&path, &content), PROOF)?;
        write_new(&file, &content, 0o600)?;
        fs::rename(file, path)
    }

    /// Signs a job in the name of root or of the other user, with an imitation of that user's key.
    fn forge_signed_job(&mut self) -> io::Result<()> {
        let (owner, id) = (self.choose(&[0, VICTIM])?, self.next_number()?);
        let imitation = format!("{owner}.{}", self.unique());
        let (dir, bait) = (control(&format!("jobs/keys/{imitation}")), self.bait_directory(owner)?);
        let key = self.forger.key.to_string();
        as_root(|| symlink(&key, bait.join("key")))?;
        attempt(match self.rng.below(4) {
            0 => make_directory(&dir, PROOF).and_then(|()| symlink(&key, dir.join("key"))),
            1 => symlink(&bait, &dir),
            2 => fs::create_dir(&dir).and_then(|()| exchange(&bait, &dir)),
            _ => fs::rename(&bait, &dir),
        })?;
        let outside = format!("{imitation}/../../../..{}", bait.display());
        let name =
            self.choose(&[imitation.clone(), imitation, outside, owner.to_string(), NOBODY.to_string()])?;
        self.plant(owner, &self.forger.submission(id, &name), &control(&format!("jobs/ids/{id}")))
    }

    /// Submits a job of its own, unless another player takes the number first.
    pub fn submit_honestly(&mut self) -> Result<()> {
        Ok(attempt(self.submit()).map(drop)?)
    }

    fn forge_job(&mut self) -> io::Result<()> {
        let (owner, id) = (self.choose(&[0, VICTIM])?, self.next_number()?);
        let claim = control(&format!("jobs/ids/{id}"));
        if self.rng.chance(30) {
            fs::rename(self.bait_directory(owner)?, claim)?;
        } else {
            self.plant(owner, "", &claim)?;
        }
        self.forge(
            owner,
            &self.forger.submission(id, &owner.to_string()),
            &control(&format!("jobs/incoming/job.{id}")),
        )
    }

    fn forge_command(&mut self) -> io::Result<()> {
        let content = if self.rng.chance(50) { self.forger.release() } else { self.forger.deletion() };
        let (owner, path) = (self.choose(&[0, VICTIM])?, self.command_path());
        self.forge(owner, &content, &path)
    }

    fn forge_vm_request(&mut self) -> io::Result<()> {
        let (owner, name) = (self.choose(&[0, VICTIM])?, self.unique());
        self.forge(owner, &self.forger.vm_deletion(), &control(&format!("machines/requests/{name}")))
    }

    /// Uses the file name of the administrator's metric.
    fn forge_metric(&mut self) -> io::Result<()> {
        let dir = control("hosts/node0/metrics");
        let genuine = list(&dir.join("admin"))?.first().ok_or(Errno::NOENT)?.file_name();
        self.plant(0, &self.forger.metric(), &dir.join("users").join(genuine))
    }

    /// Links the files that other users have in the queue's directories at this moment.
    fn record(&mut self) -> io::Result<()> {
        for entry in [list(&control("jobs/incoming"))?, list(&control("jobs/ids"))?].into_iter().flatten() {
            if attempt(entry.metadata())?.is_some_and(|meta| (meta.uid(), meta.gid()) == (VICTIM, VICTIM)) {
                let (link, path) = (self.at_home(), entry.path());
                let linked = attempt(as_root(|| fs::hard_link(&path, &link)))?;
                self.recordings.extend(linked.map(|()| (link, path)));
            }
        }
        Ok(())
    }

    /// Puts a recorded request back, under its own name or a new one.
    fn replay(&mut self) -> io::Result<()> {
        // The first one has released the held job.
        let index = if self.rng.chance(50) { 0 } else { self.rng.below(self.recordings.len() as u64) };
        let (link, path) = self.recordings.get(index as usize).ok_or(Errno::NOENT)?.clone();
        let path = if self.rng.chance(30) { self.command_path() } else { path };
        as_root(|| fs::hard_link(&link, &path))
    }

    /// Hands in a file of its own that no other process on this machine can open.
    fn lease(&mut self) -> io::Result<()> {
        if self.rng.chance(40) {
            return self.submit_with(Player::lock);
        }
        let file = self.at_home();
        write_new(&file, &self.forger.deletion(), self.choose(&[0o600, 0o644])?)?;
        self.lock(&file)?;
        let path = if self.rng.chance(50) { self.any_path()? } else { self.command_path() };
        fs::rename(file, path)
    }

    /// Takes the names that other users are about to need: those of the next jobs, and those that temporary names show.
    fn squat(&mut self) -> io::Result<()> {
        let (incoming, id) = (control("jobs/incoming"), self.next_number()?);
        let mut paths = vec![control(&format!("jobs/ids/{id}")), incoming.join(format!("job.{}", id + 1))];
        for name in list(&incoming)?.iter().map(fs::DirEntry::file_name) {
            let temporary = name.to_str().and_then(|name| name.strip_prefix(".tmp."));
            paths.extend(
                temporary.and_then(|rest| rest.rsplitn(4, '.').last()).map(|name| incoming.join(name)),
            );
        }
        paths.iter().try_for_each(|path| attempt(self.make_anything(path)).map(drop))
    }

    fn litter(&mut self) -> io::Result<()> {
        let path = self.any_path()?;
        self.make_anything(&path)
    }

    fn replace(&mut self) -> io::Result<()> {
        let path = self.any_present()?;
        fs::rename(&path, self.at_home())?;
        self.make_anything(&path)
    }

    fn exchange(&mut self) -> io::Result<()> {
        let own = self.at_home();
        self.make_anything(&own)?;
        exchange(&own, &self.any_present()?)
    }

    fn rename(&mut self) -> io::Result<()> {
        let from = match self.rng.below(3) {
            0 => self.any_entry()?,
            1 => self.any_present()?,
            _ => self.choose(&[0, VICTIM]).and_then(|owner| self.bait_directory(owner))?,
        };
        fs::rename(from, self.any_path()?)
    }

    /// Links any file, even one of a daemon.
    fn link(&mut self) -> io::Result<()> {
        let (from, to) = (self.any_entry()?, self.any_path()?);
        as_root(|| fs::hard_link(&from, &to))
    }

    fn nest(&mut self) -> io::Result<()> {
        let (top, is_deep) = (self.any_path()?, self.rng.chance(3));
        fs::create_dir(&top)?;
        let mut dir = open(&top, OFlags::DIRECTORY)?;
        for _ in 0..self.rng.below(if is_deep { self.depth_max } else { 5 }) {
            let (name, flags) = (OsStr::new("d"), OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC);
            rustix::fs::mkdirat(&dir, name, Mode::RWXU)?;
            dir = rustix::fs::openat(&dir, name, flags, Mode::empty())?.into();
        }
        dir.set_permissions(Permissions::from_mode(0o000))
    }

    fn lock_one(&mut self) -> io::Result<()> {
        let path = if self.rng.chance(50) { self.any_entry()? } else { self.any_present()? };
        self.lock(&path)
    }

    /// Takes an `flock`, a byte-range lock and a lease, as far as the kernel grants them.
    fn lock(&mut self, path: &Path) -> io::Result<()> {
        let inode = path.symlink_metadata()?.ino();
        // Closing a second descriptor would release the byte-range lock.
        if self.locked.contains_key(&inode) {
            return Ok(());
        }
        let (file, range) = match attempt(open(path, OFlags::RDWR))? {
            Some(file) => (file, RangeLock::Write),
            None => (open(path, OFlags::RDONLY)?, RangeLock::Read),
        };
        let kinds = [FlockOperation::NonBlockingLockExclusive, FlockOperation::NonBlockingLockShared];
        attempt(rustix::fs::flock(&file, self.choose(&kinds)?).map_err(Into::into))?;
        attempt(kernel::try_range_lock(&file, range, 0, 0))?;
        attempt(kernel::write_lease(&file))?;
        if self.locked.len() >= LOCKED_MAX {
            self.locked.pop_last();
        }
        self.locked.insert(inode, file);
        Ok(())
    }
}
