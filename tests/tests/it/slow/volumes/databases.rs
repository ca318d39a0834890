//! Databases start from a clone of a snapshot that another host has taken under load. They have every commit that had
//! returned before it. Neither database syncs, so a snapshot has to include what the writer's mount has only buffered.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use brickyard_tests::{Run, snapshots, wait};

use crate::slow::coherence::reads::two_mounts;

pub const LIMIT: Duration = Duration::from_secs(300);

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
pub fn clone(from: &Path, to: &Path) -> Result<()> {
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
