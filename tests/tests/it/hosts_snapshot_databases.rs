//! Databases start from a clone of a snapshot that another host has taken under load. They have every commit that had
//! returned before it. Neither database syncs, so a snapshot has to include what the writer's mount has only buffered.

use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::run::{Group, NOBODY};
use brickyard_tests::{Run, snapshots, wait};

use crate::hosts_coherence::two_mounts;

const LIMIT: Duration = Duration::from_secs(300);

/// Commits numbered rows together with their count. After each commit it adds a byte to a file on the local disk.
const SQLITE_WRITER: &str = r#"
import itertools, sqlite3, sys, time
db, returned = sqlite3.connect(sys.argv[1]), open(sys.argv[3], "ab", buffering=0)
db.executescript(f"""PRAGMA journal_mode={sys.argv[2]}; PRAGMA synchronous=OFF; PRAGMA wal_autocheckpoint=50;
    CREATE TABLE t(n INTEGER PRIMARY KEY, body BLOB); CREATE INDEX i ON t(body);
    CREATE TABLE total(n INT); INSERT INTO total VALUES(0);""")
for n in itertools.count(1):
    db.executescript(f"BEGIN; INSERT INTO t VALUES({n}, randomblob(3000)); UPDATE total SET n = n + 1; COMMIT;")
    returned.write(b".")
    time.sleep(0.01)
"#;

/// Clones a directory of a snapshot.
fn clone(from: &Path, to: &Path) -> Result<()> {
    Run::new("cp").arg("-a").args([from, to]).limit(LIMIT).ok().map(drop)
}

#[test]
fn sqlite_starts_from_a_snapshot_with_every_commit() -> Result<()> {
    let (cluster, [here, there]) = two_mounts()?;
    let (volume, theirs) = (snapshots::new_volume(&here, "volume")?, there.join("volume"));
    for journal in ["WAL", "DELETE"] {
        let returned = cluster.workshop().path().join(journal);
        fs::write(&returned, "")?;
        fs::create_dir(volume.join(journal))?;
        let python = Run::new("/usr/bin/python3").args(["-c", SQLITE_WRITER]);
        let _writer = python.arg(volume.join(journal).join("db")).arg(journal).arg(&returned).start()?;
        let mut commits = 0;
        for round in 0..2 {
            commits = wait::until("further commits", LIMIT, || {
                Ok(Some(returned.metadata()?.len()).filter(|now| *now >= commits + 20))
            })?;
            let name = format!("{journal}-{round}");
            clone(&snapshots::take(&theirs, &name)?.join(journal), &there.join(&name))?;
            let query = format!(
                "PRAGMA integrity_check; SELECT count(*) = max(t.n), max(t.n) = total.n, total.n >= {commits} FROM t, total"
            );
            let found = Run::new("sqlite3").arg(there.join(&name).join("db")).arg(query).ok()?.text();
            ensure!(found == "ok\n1|1|1", "{name}, after {commits} commits: {found}");
        }
    }
    cluster.check(true)?;
    cluster.finish()
}

/// A PostgreSQL server that listens only on a socket in a directory of its own.
struct Postgres {
    data: PathBuf,
    socket_dir: PathBuf,
    server: Group,
}

/// One of PostgreSQL's programs, of the newest installed version. None of them runs as root.
fn postgres_program(name: &str) -> Result<Run> {
    let newest = Run::bash("ls -dv /usr/lib/postgresql/*/bin | tail -1").ok();
    let dir = newest.context("PostgreSQL is not installed: apt-get install postgresql")?.text();
    Ok(Run::as_user(NOBODY, Path::new(&dir).join(name))
        .cwd("/")
        .env("LC_ALL", "C")
        .env("HOME", "/")
        .limit(LIMIT))
}

impl Postgres {
    fn start(data: PathBuf, socket_dir: PathBuf) -> Result<Postgres> {
        chown(&socket_dir, Some(NOBODY), Some(NOBODY))?;
        let settings = ["listen_addresses=", "fsync=off", "shared_buffers=2MB", "logging_collector=on"];
        let server = postgres_program("postgres")?.arg("-D").arg(&data).arg("-k").arg(&socket_dir);
        let server = server.args(settings.iter().flat_map(|setting| ["-c", *setting])).start()?;
        let mut postgres = Postgres { data, socket_dir, server };
        wait::until_true("PostgreSQL accepts connections", LIMIT, || {
            ensure!(postgres.server.0.try_wait()?.is_none(), "PostgreSQL has ended: {}", postgres.log()?);
            Ok(postgres.client("pg_isready")?.run()?.status.success())
        })?;
        Ok(postgres)
    }

    fn log(&self) -> Result<String> {
        Ok(Run::sh("cat log/*").cwd(&self.data).run()?.text())
    }

    fn client(&self, name: &str) -> Result<Run> {
        Ok(postgres_program(name)?.env("PGHOST", &self.socket_dir).env("PGDATABASE", "postgres"))
    }

    fn query(&self, sql: &str) -> Result<String> {
        Ok(self.client("psql")?.args(["-XAt", "-c", sql]).ok()?.text())
    }

    /// The number of committed transactions of `pgbench`.
    fn commits(&self) -> Result<u64> {
        Ok(self.query("SELECT count(*) FROM pgbench_history")?.parse()?)
    }

    fn stop(mut self) -> Result<()> {
        postgres_program("pg_ctl")?.args(["stop", "-m", "fast", "-W", "-D"]).arg(&self.data).ok()?;
        let status = wait::until("the end of PostgreSQL", LIMIT, || Ok(self.server.0.try_wait()?))?;
        ensure!(status.success(), "PostgreSQL has ended with {status}: {}", self.log()?);
        Ok(())
    }
}

#[test]
fn postgresql_starts_from_a_snapshot_with_every_commit() -> Result<()> {
    /// Each transaction of `pgbench` adds one amount to three tables, and records it in a fourth.
    const IS_BALANCED: &str = "SELECT sum(delta) = ALL (ARRAY[(SELECT sum(abalance) FROM pgbench_accounts),
        (SELECT sum(tbalance) FROM pgbench_tellers), (SELECT sum(bbalance) FROM pgbench_branches)]) FROM pgbench_history";
    let (cluster, [here, there]) = two_mounts()?;
    let data = snapshots::new_volume(&here, "volume")?.join("data");
    fs::create_dir(&data)?;
    chown(&data, Some(NOBODY), Some(NOBODY))?;
    postgres_program("initdb")?.args(["--no-sync", "--data-checksums", "-D"]).arg(&data).ok()?;
    let primary = Postgres::start(data, cluster.workshop().dir("primary")?)?;
    primary.client("pgbench")?.args(["--initialize", "--quiet"]).ok()?;
    let load = primary
        .client("pgbench")?
        .args(["--no-vacuum", "--client=3", "--rate=200", "--time=3600"])
        .start()?;

    let mut commits = 0;
    for name in ["first", "second"] {
        commits = wait::until("further commits", LIMIT, || {
            Ok(Some(primary.commits()?).filter(|now| *now >= commits + 200))
        })?;
        clone(&snapshots::take(&there.join("volume"), name)?.join("data"), &there.join(name))?;
        // It names the primary, which still runs on this machine.
        fs::remove_file(there.join(name).join("postmaster.pid"))?;
        let copy = Postgres::start(there.join(name), cluster.workshop().dir(name)?)?;
        ensure!(copy.commits()? >= commits, "{name} has {} of {commits} commits", copy.commits()?);
        ensure!(copy.query(IS_BALANCED)? == "t", "{name} has a part of a transaction");
        copy.client("pg_amcheck")?.args(["--install-missing", "--heapallindexed"]).ok()?;
        copy.stop()?;
    }
    drop(load);
    primary.stop()?;
    cluster.check(true)?;
    cluster.finish()
}
