//! Removed files on a real mount: kept, listed, put back, and gone when their time is over or room is short.

use std::io::Write;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use brickyard_tests::cluster::link_binary;
use brickyard_tests::run::{Done, NOBODY, need};
use brickyard_tests::{Cluster, Options, Run, seed, tree, wait};

use crate::quick::cluster::bad_input::refused;
use crate::slow::bricks::full_disk::SmallDisk;

const LIMIT: Duration = Duration::from_secs(60);
/// Access lists of all in a tree, by name.
const LISTS: &str = "find tree -print0 | sort -z | xargs -0 getfacl -P";
/// Another user without rights.
const OTHER: u32 = 65533;

/// A cluster with a directory whose removed files are kept, and the program where anybody can run it.
struct Kept {
    cluster: Cluster,
    program: PathBuf,
    top: PathBuf,
}

impl Kept {
    fn start() -> Result<Self> {
        Self::of(Cluster::start(Options::default())?)
    }

    fn of(cluster: Cluster) -> Result<Self> {
        let program = cluster.workshop().path().join("brickyard");
        link_binary(&program)?;
        let top = cluster.dir("top")?;
        let kept = Self { cluster, program, top };
        kept.trash(0, &["keep", "--for", "30d", "--min-age", "0s"], &kept.top)?.success()?;
        Ok(kept)
    }

    /// A command about the trash, of a user.
    fn trash(&self, user: u32, args: &[&str], path: &Path) -> Result<Done> {
        Run::as_user(user, &self.program).arg("trash").args(args).arg(path).cwd("/").run()
    }

    /// A directory of a user's own.
    fn own(&self, name: &str, mode: u32) -> Result<PathBuf> {
        let dir = self.top.join(name);
        std::fs::create_dir(&dir)?;
        chown(&dir, Some(NOBODY), Some(NOBODY))?;
        std::fs::set_permissions(&dir, PermissionsExt::from_mode(mode))?;
        Ok(dir)
    }

    /// The directory of the trash that is for today.
    fn today(&self) -> Result<PathBuf> {
        let mut days = std::fs::read_dir(self.top.join(".trash"))?.collect::<std::io::Result<Vec<_>>>()?;
        days.sort_by_key(std::fs::DirEntry::file_name);
        Ok(days.pop().map(|day| day.path()).unwrap_or_default())
    }
}

fn sh(user: u32, dir: &Path, script: &str) -> Result<String> {
    Ok(Run::as_user(user, "sh").args(["-ec", script]).cwd(dir).ok()?.text())
}

/// A user removes a tree, sees it, and has it back as it was; nobody else sees or gets at it. Versions of a file come back one by one,
/// and nothing is replaced unasked.
#[test]
fn what_is_removed_comes_back() -> Result<()> {
    need(&[("setfacl", "acl")])?;
    let kept = Kept::start()?;
    let own = kept.own("own", 0o700)?;
    sh(
        NOBODY,
        &own,
        "mkdir -p 'tree/a b/deep' tree/shut; seq 30000 > tree/large; seq 9 > 'tree/a b/deep/small'
         : > tree/empty; ln -s large tree/link; seq 5 > 'tree/shut/odd.~3~'; chmod 2750 'tree/a b'; chmod 700 tree/shut
         setfacl -m u:65533:rx tree/shut; seq 4 > other",
    )?;
    let mut before = tree::list(&own)?;
    let lists = sh(NOBODY, &own, LISTS)?;
    sh(NOBODY, &own, "rm -r tree; test ! -e tree")?;
    let listed = kept.trash(NOBODY, &["list", "--json"], &own)?.success()?;
    let listed: serde_json::Value = serde_json::from_slice(&listed.stdout)?;
    let paths: Vec<&str> =
        listed["files"].as_array().into_iter().flatten().filter_map(|file| file["path"].as_str()).collect();
    ensure!(paths.len() == 5, "{listed}");
    for path in ["tree/large", "tree/a b/deep/small", "tree/empty", "tree/link", "tree/shut/odd.~3~"] {
        ensure!(paths.contains(&&*own.join(path).to_string_lossy()), "{path} is not in {paths:?}");
    }
    let text = kept.trash(NOBODY, &["list"], &own.join("tree/large"))?.success()?.text();
    ensure!(text.contains("nobody") && text.contains("KiB") && text.lines().count() == 2, "{text}");
    // What was private is, there too.
    let stored = kept.today()?.join("own/tree/large");
    ensure!(stored.exists() && !Run::as_user(OTHER, "cat").arg(&stored).cwd("/").run()?.status.success());
    let text = kept.trash(OTHER, &["list"], &kept.top)?.success()?.text();
    ensure!(text.contains("nothing is in the trash"), "{text}");
    let restored = kept.trash(NOBODY, &["restore"], &own.join("tree"))?.success()?.text();
    ensure!(restored.contains("5 files restored"), "{restored}");
    let mut after = tree::list(&own)?;
    for entry in
        before.values_mut().chain(after.values_mut()).filter(|entry| entry.mode & 0o170_000 == 0o040_000)
    {
        entry.mtime_ns = 0;
    }
    tree::ensure_same(&before, &after)?;
    ensure!(lists == sh(NOBODY, &own, LISTS)?, "the access lists are others");
    // Versions.
    sh(NOBODY, &own, "for n in 1 2 3; do echo $n > new; mv new file; done; test $(cat file) = 3")?;
    let file = own.join("file");
    refused(
        "a name that is taken",
        &kept.trash(NOBODY, &["restore"], &file)?,
        &["already exists", "--replace", "--to"],
    )?;
    kept.trash(NOBODY, &["restore", "--to", "tree"], &file)?.exited_with(&[1])?;
    let to = own.join("tree").to_string_lossy().into_owned();
    kept.trash(NOBODY, &["restore", "--to", &to], &file)?.success()?;
    kept.trash(NOBODY, &["restore", "--replace"], &file)?.success()?;
    ensure!(sh(NOBODY, &own, "cat tree/file file")? == "2\n1");
    kept.trash(NOBODY, &["restore", "--replace"], &file)?.success()?;
    ensure!(sh(NOBODY, &own, "cat file")? == "3", "what was replaced is not the newest");
    // By its place in the trash, and with no more than mv.
    sh(NOBODY, &own, "rm file other")?;
    let stored = kept.today()?.join("own");
    kept.trash(NOBODY, &["restore"], &stored.join("other"))?.success()?;
    sh(
        NOBODY,
        &own,
        &format!("mv '{}.~2~' file; test $(cat file) = 3; test -e other", stored.join("file").display()),
    )?;
    refused(
        "nothing there",
        &kept.trash(NOBODY, &["restore"], &own.join("none"))?,
        &["nothing in the trash", "list"],
    )?;
    kept.cluster.check()?;
    kept.cluster.finish()
}

/// After `git gc`, `.git/refs` holds only empty directories, and git needs them.
#[test]
fn a_restored_repository_works() -> Result<()> {
    need(&[("git", "git")])?;
    let kept = Kept::start()?;
    let own = kept.own("own", 0o755)?;
    let create = "export HOME=$PWD; git init -q --template= tree; cd tree; echo a > a; git add a
        git -c user.name=ann -c user.email=ann@example.org commit -qm one; git gc -q; mkdir -p -m 710 empty/below";
    sh(NOBODY, &own, create)?;
    // The trash has git's temporary files, because its minimum age is zero. A restore would bring them back too.
    kept.trash(0, &["empty"], &own)?.success()?;
    let describe = || sh(NOBODY, &own, "find tree -printf '%p %y %m %U\\n' | sort");
    let before = describe()?;
    sh(NOBODY, &own, "rm -rf tree")?;
    let listed = kept.trash(NOBODY, &["list"], &own)?.success()?.text();
    ensure!(listed.contains("tree/empty/below/"), "{listed}");
    kept.trash(NOBODY, &["restore"], &own.join("tree"))?.success()?;
    let after = describe()?;
    ensure!(after == before, "{after}\ninstead of\n{before}");
    sh(NOBODY, &own, "HOME=$PWD git -C tree fsck --strict")?;

    // The user cannot restore what is in a closed directory of root, and is told so.
    sh(0, &own, "mkdir -m 700 tree/closed; echo x > tree/closed/file; rm -r tree")?;
    let restore = kept.trash(NOBODY, &["restore"], &own.join("tree"))?.exited_with(&[1])?.error_text();
    ensure!(restore.contains("tree/closed: you may not read") && own.join("tree/a").exists(), "{restore}");
    kept.cluster.check()?;
    kept.cluster.finish()
}

/// Only root says what is kept, and of which directory; what is emptied is gone.
#[test]
fn root_says_what_is_kept() -> Result<()> {
    let kept = Kept::start()?;
    let own = kept.own("own", 0o755)?;
    let told = kept.trash(NOBODY, &["keep"], &own)?.success()?.text();
    ensure!(told.contains("30 days") && told.contains("top/.trash"), "{told}");
    refused("a user", &kept.trash(NOBODY, &["keep", "--for", "off"], &own)?, &["only root"])?;
    refused("nonsense", &kept.trash(0, &["keep", "--for", "soon"], &own)?, &["soon", "off", "inherit"])?;
    refused(
        "elsewhere",
        &kept.trash(0, &["keep", "--for", "1d"], Path::new("/tmp"))?,
        &["not on a Brickyard mount"],
    )?;
    let home = kept.top.join(".trash");
    refused("a trash", &kept.trash(0, &["keep", "--for", "1d"], &home)?, &["is in a trash"])?;
    kept.trash(0, &["keep", "--for", "off"], &own)?.success()?;
    sh(NOBODY, &own, "seq 9 > f; rm f")?;
    ensure!(!kept.today()?.join("own").exists());
    let all = kept.trash(0, &["keep", "--all"], &own)?.success()?.text();
    ensure!(
        all.contains("\"path\":\"/top\",\"trash\":\"30d min-age 0s\"") && all.contains("/top/own"),
        "{all}"
    );
    kept.trash(0, &["keep", "--for", "inherit"], &own)?.success()?;
    sh(NOBODY, &own, "seq 9 > f; rm f; seq 9 > g; rm g")?;
    sh(0, &kept.top, "seq 9 > roots; rm roots")?;
    let emptied = kept.trash(NOBODY, &["empty", "--older-than", "1h"], &kept.top)?.success()?.text();
    ensure!(emptied.starts_with("0 files"), "{emptied}");
    let emptied = kept.trash(NOBODY, &["empty"], &kept.top)?;
    ensure!(emptied.text().starts_with("2 files freed") && emptied.status.code() == Some(1), "{emptied:?}");
    let left = kept.trash(0, &["list"], &kept.top)?.success()?.text();
    ensure!(left.lines().count() == 2 && left.contains("top/roots"), "{left}");
    // Without a trash a directory goes as any other.
    kept.trash(0, &["empty"], &kept.top)?.success()?;
    kept.trash(0, &["keep", "--for", "inherit"], &kept.top)?.success()?;
    std::fs::remove_dir_all(&kept.top)?;
    refused(
        "no trash",
        &kept.trash(0, &["list"], kept.cluster.mount())?,
        &["no trash is kept", "--for 30d"],
    )?;
    kept.cluster.check()?;
    kept.cluster.finish()
}

/// A day that is over goes, and the mount that has looked at it sees that at once; so it does when the same day comes again.
#[test]
fn a_day_that_is_over_is_gone() -> Result<()> {
    let kept = Kept::start()?;
    let own = kept.own("own", 0o755)?;
    sh(NOBODY, &own, "mkdir sub; for n in $(seq 600); do echo $n > sub/$n; done; rm -r sub")?;
    let (today, old) = (kept.today()?, kept.top.join(".trash/2020-01-01"));
    ensure!(today.join("own/sub/600").exists());
    std::fs::rename(&today, &old)?;
    ensure!(!today.exists());
    wait::until_true("the old day is gone", LIMIT, || {
        Ok(!old.join("own/sub").exists() && std::fs::read_dir(kept.top.join(".trash"))?.next().is_none())
    })?;
    ensure!(std::fs::read_dir(&old).is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound));
    sh(NOBODY, &own, "echo again > file; rm file")?;
    ensure!(std::fs::read_to_string(kept.today()?.join("own/file"))? == "again\n");
    kept.cluster.check()?;
    kept.cluster.finish()
}

/// More is written and removed than the disk can hold: what is in the trash makes room, and writing goes on.
#[test]
fn a_full_trash_that_frees_early_is_in_nobodys_way() -> Result<()> {
    let mut cluster = Cluster::prepare(Options { bricks: Some(2), ..Options::default() })?;
    let disk = SmallDisk::at(&cluster.workshop().dir("disk")?, 700)?;
    cluster.move_data(&disk.0.join("data"));
    for words in ["full", "room", "space", "NoSpace", "written data is lost"] {
        cluster.allow_log(words);
    }
    cluster.up()?;
    let kept = Kept::of(cluster)?;
    kept.trash(0, &["keep", "--for", "30d", "--min-age", "0s", "--free-early"], &kept.top)?.success()?;
    let mut written = 0;
    for number in 0..22 {
        let path = kept.top.join(format!("{number}"));
        let content = seed::bytes(number, 0, 30_000_000);
        wait::until_true("there is room", LIMIT, || {
            let mut file = std::fs::File::create(&path)?;
            Ok(file.write_all(&content).is_ok() && file.sync_all().is_ok())
        })?;
        ensure!(std::fs::read(&path)? == content, "file {number} reads wrong");
        std::fs::remove_file(&path)?;
        written += content.len();
    }
    ensure!(written > 600_000_000);
    // The newest is the last to go.
    ensure!(kept.today()?.join("21").exists() && !kept.today()?.join("0").exists());
    kept.cluster.check()?;
    kept.cluster.finish()
}
