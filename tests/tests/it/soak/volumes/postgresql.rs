//! PostgreSQL starts from a clone of a snapshot that was taken under load.

use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use brickyard_tests::run::{Group, NOBODY};
use brickyard_tests::{Run, snapshots, wait};

use crate::slow::coherence::reads::two_mounts;

use crate::slow::volumes::databases::{LIMIT, clone};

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
