//! The commands on top of snapshots: `volume`, `snapshot`, backups from a snapshot, and `qsub -snapshot`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::link_binary;
use brickyard_tests::expected::{CORRUPTION, OUTAGE};
use brickyard_tests::run::NOBODY;
use brickyard_tests::{Cluster, Options, Run, rot, seed, tree, wait};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(90);

/// A cluster with a volume, in which the directory `own` belongs to a user without rights.
struct Site {
    cluster: Cluster,
    home: PathBuf,
    /// The search path, with a link to the program that every user can run.
    path: String,
}

impl Site {
    fn start(options: Options) -> Result<Site> {
        let cluster = Cluster::start(Options { bricks: Some(1), replicas: Some(1), ..options })?;
        let bin = cluster.workshop().dir("bin")?;
        link_binary(&bin.join("brickyard"))?;
        let path = format!("{}:{}", bin.display(), std::env::var("PATH")?);
        let mut site = Site { cluster, home: PathBuf::new(), path };
        site.enter_new_volume("home").map(|()| site)
    }

    fn enter_new_volume(&mut self, name: &str) -> Result<()> {
        self.home = self.cluster.dir(name)?;
        self.sh(&format!("brickyard volume create .; install -d -o {NOBODY} -g {NOBODY} own")).map(drop)
    }

    fn script(&self, uid: u32, script: &str) -> Run {
        let run = Run::as_user(uid, "bash").args(["-eo", "pipefail", "-c", script]).cwd(&self.home);
        let run =
            run.env("PATH", &self.path).env("BRICKYARD_ROOT", self.cluster.mount()).env("HOME", &self.home);
        run.env("DATA", self.cluster.data()).env("LOCAL", self.cluster.workshop().path())
    }

    fn sh(&self, script: &str) -> Result<String> {
        Ok(self.script(0, script).ok()?.text())
    }

    fn as_user(&self, script: &str) -> Result<String> {
        Ok(self.script(NOBODY, script).ok()?.text())
    }

    fn json(&self, script: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.sh(script)?)?)
    }

    fn ensure_refused(&self, uid: u32, script: &str, words: &str) -> Result<()> {
        let said = self.script(uid, script).run()?.exited_with(&[1])?.error_text();
        ensure!(said.contains(words), "{script}: {said}");
        Ok(())
    }

    fn snapshots(&self) -> Result<Vec<String>> {
        Ok(self.sh("ls .snapshots")?.lines().map(str::to_owned).collect())
    }
}

fn ensure_lines(found: &str, expected: &[&str]) -> Result<()> {
    ensure!(found.lines().eq(expected.iter().copied()), "{found}\ninstead of\n{}", expected.join("\n"));
    Ok(())
}

/// The cases share a cluster, and each has a volume of its own.
#[test]
fn the_commands_for_snapshots_work() -> Result<()> {
    type Case = fn(&Site) -> Result<()>;
    let mut site = Site::start(Options::with_scheduler(1))?;
    snapshots_are_taken_held_scheduled_and_deleted(&site)?;
    for (name, case) in [
        ("diff", a_diff_lists_what_its_user_may_see as Case),
        ("restore", a_restore_loses_nothing),
        ("links", a_restore_follows_no_link_of_a_user),
        ("newest", a_restore_finds_its_snapshots_and_creates_parents),
        ("place", a_restore_keeps_what_belongs_to_the_place),
        ("failed", a_failed_restore_changes_nothing),
        ("versions", the_versions_of_a_file_are_listed),
        ("moved", a_moved_directory_keeps_its_past),
        ("stored", a_stored_entry_named_snapshots_is_restored),
        ("ranges", a_backup_reads_only_the_changed_ranges_of_a_snapshot),
        ("damage", a_patched_copy_inherits_no_damage_unnoticed),
        ("killed", a_killed_backup_leaves_no_snapshot),
        ("trash", a_command_above_a_volume_names_its_trash),
        ("mirror", a_target_shows_no_work_of_its_mirror),
        ("unfinished", no_command_keeps_a_part_of_a_mirrors_run),
        ("job", a_job_reads_its_directory_as_it_was_at_the_submission),
        ("deleted", a_job_without_its_snapshot_does_not_start),
        ("pinned", a_user_cannot_pin_a_snapshot),
    ] {
        site.enter_new_volume(name)
            .and_then(|()| case(&site))
            .with_context(|| format!("in the case {name}"))?;
    }
    site.cluster.finish()
}

fn snapshots_are_taken_held_scheduled_and_deleted(site: &Site) -> Result<()> {
    ensure!(site.sh("brickyard snapshot create . first")?.ends_with("/home/.snapshots/first"));
    site.sh("brickyard snapshot hold . first audit; brickyard snapshot schedule . daily=2")?;
    for (uid, command, words) in [
        (0, "snapshot create . first", "exists"),
        (0, "snapshot create own second", "lies in the volume"),
        (0, "snapshot create .. second", "not a volume"),
        (0, "snapshot list $LOCAL", "Brickyard mount"),
        (0, "snapshot delete . first", "`audit`"),
        (0, "snapshot delete . missing", "no such snapshot"),
        (0, "snapshot release . first other", "has no hold"),
        (0, "volume create own", "do not nest"),
        (0, "volume remove .", "has snapshots"),
        (NOBODY, "snapshot create . mine", "only root"),
        (NOBODY, "snapshot release . first audit", "only root"),
        (NOBODY, "snapshot schedule . off", "only root"),
        (NOBODY, "mirror . ..", "only root"),
    ] {
        site.ensure_refused(uid, &format!("brickyard {command}"), words)?;
    }
    wait::until_true("the schedule takes its first snapshot", LIMIT, || Ok(site.snapshots()?.len() >= 2))?;
    let list: Value = serde_json::from_str(&site.as_user("brickyard snapshot list own --json")?)?;
    let (first, second) = (&list["snapshots"][0], &list["snapshots"][1]);
    ensure!(
        list["schedule"] == "daily=2" && first["holds"][0] == "audit" && second["kind"] == "daily",
        "{list}"
    );
    let volumes = site.json("brickyard volume list --json")?;
    ensure!(volumes["volumes"][0]["path"] == "/home", "{volumes}");
    ensure!(site.sh("brickyard status --data $DATA")?.contains("\n1 volume, "));

    site.sh("brickyard snapshot schedule . off; brickyard snapshot release . first audit
        brickyard snapshot delete . $(ls .snapshots)")?;
    ensure!(site.snapshots()?.is_empty() && site.cluster.status_json()?["snapshots"]["snapshots"] == 0);
    Ok(())
}

fn a_diff_lists_what_its_user_may_see(site: &Site) -> Result<()> {
    site.sh("mkdir -p dir/sub gone secret; chmod 700 secret; touch dir/sub/same gone/file mode; echo 1 > own/text
        brickyard snapshot create . a
        mkdir new; mv dir new/; rm -r gone; chmod 600 mode; echo 2 > own/text; touch new/link; touch secret/plan
        brickyard snapshot create . b; touch own/later")?;
    let expected = [
        "M ./",
        "- gone/",
        "- gone/file",
        "M mode",
        "+ new/",
        "R dir/ -> new/dir/",
        "+ new/link",
        "M own/text",
        "M secret/",
        "+ secret/plan",
    ];
    ensure_lines(&site.sh("brickyard snapshot diff . a b")?, &expected)?;
    ensure_lines(&site.as_user("brickyard snapshot diff own a")?, &["M own/", "+ own/later", "M own/text"])?;
    let partial = site.script(NOBODY, "brickyard snapshot diff . a b").run()?.exited_with(&[1])?;
    ensure!(
        partial.text().contains("+ new/dir/sub/same") && !partial.text().contains("plan"),
        "{}",
        partial.text()
    );
    site.ensure_refused(0, "brickyard snapshot diff . b a", "older one first")?;
    Ok(())
}

fn a_restore_loses_nothing(site: &Site) -> Result<()> {
    site.as_user("cd own; mkdir tree; seq 90000 > tree/large; ln tree/large tree/link; chmod 4755 tree/large; echo old > note")?;
    let before = tree::list(&site.home.join("own/tree"))?;
    site.sh("brickyard snapshot create . a; rm -r own/tree; echo new > own/note")?;
    site.sh("brickyard snapshot restore own/tree a; test own/tree/large -ef own/tree/link")?;
    tree::ensure_same(&before, &tree::list(&site.home.join("own/tree"))?)?;

    site.ensure_refused(NOBODY, "brickyard snapshot restore own/note a", "--replace")?;
    site.ensure_refused(NOBODY, "brickyard snapshot restore own/never a", "has no own/never")?;
    site.ensure_refused(0, "brickyard snapshot restore . a --replace", "--to")?;
    site.as_user(
        "cd own; brickyard snapshot restore note a --to copy; brickyard snapshot restore note a --replace",
    )?;
    ensure_lines(&site.sh("cat own/copy own/note own/note.restore-*")?, &["old", "old", "new"])?;
    site.sh("brickyard snapshot restore . a --to whole; cmp whole/own/note own/note")?;

    site.as_user(
        r#"cd own; mkdir into; brickyard snapshot restore note tree --from a --to into
        cmp note into/note; cmp tree/large into/tree/large
        for round in 1 2 3; do brickyard snapshot restore note a --replace; done
        echo long > $(printf %0255d 0)"#,
    )?;
    ensure!(site.sh("ls -d own/note.restore-* | wc -l")? == "4");
    site.sh("brickyard snapshot create . b; brickyard snapshot restore own/000* b --replace")?;
    ensure_lines(&site.sh("cat own/000*")?, &["long", "long"])
}

fn a_restore_follows_no_link_of_a_user(site: &Site) -> Result<()> {
    site.sh("mkdir -m 700 secret; echo hidden > secret/file")?;
    site.as_user("ln -s ../secret own/dir")?;
    site.sh("brickyard snapshot create . a")?;
    for arguments in ["secret/file a --to own/dir/copy", "secret a --to own/dir"] {
        site.ensure_refused(0, &format!("brickyard snapshot restore {arguments}"), "root follows no link")?;
    }
    for change in ["true", "rm own/dir; mkdir own/dir"] {
        site.as_user(change)?;
        site.ensure_refused(
            0,
            "brickyard snapshot restore own/dir/file a --to own/copy",
            "is a symbolic link",
        )?;
    }
    site.as_user("cd own; echo text > dir/note; ln -s dir current")?;
    site.sh("brickyard snapshot create . b; rm own/dir/note")?;
    ensure_lines(&site.as_user("cd own; brickyard snapshot restore current/note b; cat dir/note")?, &["text"])
}

fn a_restore_finds_its_snapshots_and_creates_parents(site: &Site) -> Result<()> {
    const PERMISSIONS: &str = "getfacl own/x own/x/y";
    site.as_user(
        "cd own; mkdir -p x/y; chmod 750 x; setfacl -m u:2002:rx x/y; echo 1 | tee x/y/{one,two,three}",
    )?;
    let before = site.sh(PERMISSIONS)?;
    site.sh("brickyard snapshot create . a; rm own/x/y/one; echo 2 > own/x/y/two
        brickyard snapshot create . b; rm -r own/x; brickyard snapshot create . c")?;
    site.ensure_refused(0, "brickyard snapshot restore own/x/y/one deleted", "no such snapshot")?;
    site.ensure_refused(0, "brickyard snapshot restore own/x own/x/y/one", "twice")?;
    site.ensure_refused(0, "brickyard snapshot restore own/x/y/{one,two} --to own/name", "not a directory")?;
    let said = site.sh("brickyard snapshot restore own/x/y/{one,two}")?;
    ensure!(
        said.contains("one from the snapshot \"a\"") && said.contains("two from the snapshot \"b\""),
        "{said}"
    );
    ensure!(site.sh(PERMISSIONS)? == before);
    ensure_lines(&site.sh("cat own/x/y/*; ls -A own/x/y")?, &["1", "2", "one", "two"])?;
    let listed = site.as_user("cd own/x/y; rm one; brickyard snapshot restore one three >&2; ls -A")?;
    ensure_lines(&listed, &["one", "three", "two"])
}

fn a_restore_keeps_what_belongs_to_the_place(site: &Site) -> Result<()> {
    // A storage class refers to the inode, so the inode's number stands for it.
    const PLACE: &str = "for dir in own own/sub; do
        stat -c %i $dir; getfacl $dir; getfattr -n user.brickyard.quota $dir; done
        getfattr -n user.brickyard.trash own/sub";
    site.as_user("cd own; mkdir sub fixed; echo old | tee sub/file fixed/file; chmod 555 fixed; setfacl -m u:2002:rx sub")?;
    site.sh("brickyard trash keep own/sub --for 1d --min-age 0s; brickyard snapshot create . a
        brickyard quota set own --size 9M; brickyard quota set own/sub --size 1M
        setfacl -x u:2002 own/sub; chmod 750 own/sub; echo kept > own/sub/removed; rm own/sub/removed")?;
    let before = site.sh(PLACE)?;
    // The user cannot write beside `own`, and root can.
    for (uid, expected) in [(NOBODY, "/own/own.restore-"), (0, "/place/own.restore-")] {
        site.as_user("echo new | tee own/sub/file own/added")?;
        let done = site.script(uid, "brickyard snapshot restore own a --replace").ok()?;
        let said = done.text();
        let replaced = said.strip_prefix("the replaced version is ").context("no path")?;
        ensure!(replaced.contains(expected), "{said}");
        ensure!(done.error_text().contains("own/sub keeps its quota"), "{}", done.error_text());
        ensure!(site.sh(PLACE)? == before && !site.home.join("own/added").exists());
        let files =
            site.sh(&format!("cat own/{{sub,fixed}}/file own/sub/.trash/*/removed {replaced}/sub/file"))?;
        ensure_lines(&files, &["old", "old", "kept", "new"])?;
        let modes = site.sh(&format!("stat -c '%a %u' own/fixed {replaced}/sub"))?;
        ensure_lines(&modes, &[format!("555 {NOBODY}").as_str(), format!("750 {NOBODY}").as_str()])?;
    }
    site.sh("brickyard trash keep own/sub --for inherit").map(drop)
}

fn a_failed_restore_changes_nothing(site: &Site) -> Result<()> {
    const STATE: &str = "find . -printf '%p %i %m %U\\n' | sort; cat own/a own/large/file";
    site.as_user(
        "cd own; mkdir -p closed large lost shared/sub; mkdir -m 700 opened; echo old | tee a closed/file lost/file shared/file
        seq 50000 > large/file",
    )?;
    site.sh("install -m 600 /dev/null own/closed/secret; brickyard snapshot create . a
        chmod 755 own/opened; rm -r own/lost; echo new | tee own/a own/large/file; brickyard quota set own/large --size 64K
        chown 0 own/shared; chmod 755 own/shared; echo new > own/shared/sub/added")?;
    let before = site.sh(STATE)?;
    // The last case fails after the other paths are in place.
    for (path, words) in [
        ("never", "has no own/never"),
        ("closed", "could not be cloned"),
        ("opened", "first run `chmod 700`"),
        ("large", "do not fit into the quota"),
        ("shared", "cannot move"),
    ] {
        let script = format!("cd own; brickyard snapshot restore a lost/file {path} --from a --replace");
        let said = site.script(NOBODY, &script).run()?.exited_with(&[1])?.error_text();
        ensure!(said.contains(words) && said.contains("nothing has changed"), "{path}: {said}");
        ensure_lines(&site.sh(STATE)?, &Vec::from_iter(before.lines()))?;
    }
    Ok(())
}

fn the_versions_of_a_file_are_listed(site: &Site) -> Result<()> {
    const LIST: &str = "brickyard snapshot list own/file --versions";
    site.sh("take() { brickyard snapshot create . $1; }; file=own/file
        take before; echo 1 > $file; take first; take same; ln $file link; take linked
        touch -r $file stamp; echo 2 > $file; touch -r stamp $file; take hidden
        chmod 0 own; echo secret > $file; take closed
        chmod 755 own; echo three > $file; take last; rm $file; take after")?;
    for (uid, expected) in [(0, "first hidden closed last"), (NOBODY, "first hidden last")] {
        let list: Value = serde_json::from_str(&site.script(uid, &format!("{LIST} --json")).ok()?.text())?;
        let versions = list["versions"].as_array().context("no versions")?;
        let names = versions.iter().filter_map(|version| version["snapshot"].as_str());
        ensure!(
            names.eq(expected.split(' ')) && versions[0]["bytes"] == 2 && list["live"] == "missing",
            "{list}"
        );
    }
    ensure!(
        site.sh(&format!("brickyard snapshot restore own/file; {LIST}"))?
            .ends_with("equals the newest version")
    );
    ensure!(site.json(&format!("echo four > own/file; {LIST} --json"))?["live"] == "changed");
    site.ensure_refused(0, "brickyard snapshot list own --versions", "is a directory")?;
    site.ensure_refused(0, "brickyard snapshot list own/never --versions", "neither")
}

fn a_moved_directory_keeps_its_past(site: &Site) -> Result<()> {
    site.as_user(
        "cd own; mkdir -p paper/sub other; echo v1 | tee paper/t > paper/sub/u; echo other > other/t",
    )?;
    site.sh("brickyard snapshot create . s; mv own/paper own/thesis")?;
    for uid in [NOBODY, 0] {
        let script = "cd own/thesis; brickyard snapshot list t --versions | tail -1
            rm -r t sub; brickyard snapshot restore t sub/u >&2; cat t sub/u";
        let found = site.script(uid, script).ok()?.text();
        ensure_lines(&found, &["the live file equals the newest version", "v1", "v1"])?;
    }
    let by_path = "cd own; rm -r other; mv thesis other; brickyard snapshot restore other/t s --to t; cat t";
    ensure_lines(&site.as_user(by_path)?, &["other"])
}

fn a_stored_entry_named_snapshots_is_restored(site: &Site) -> Result<()> {
    site.sh("brickyard volume snapshots . root; mkdir -p {d,e}/.snapshots/1 f l; echo 1 | tee {d,e}/.snapshots/1/info f/.snapshots
        ln -sT ../f/.snapshots l/.snapshots; brickyard snapshot create . s; rm -r {d,e,f,l}/.snapshots
        brickyard volume snapshots . everywhere")?;
    ensure!(site.json("brickyard snapshot list f/.snapshots --versions --json")?["live"] == "missing");
    ensure_lines(&site.sh("brickyard snapshot diff f/.snapshots s")?, &["- f/.snapshots"])?;
    site.sh("brickyard snapshot restore {d,f,l}/.snapshots e/.snapshots/1/info --from s")?;
    ensure_lines(&site.sh("cat {d,e}/.snapshots/1/info {f,l}/.snapshots")?, &["1"; 4])
}

fn a_command_above_a_volume_names_its_trash(site: &Site) -> Result<()> {
    site.sh("brickyard trash keep .. --for 1d --min-age 0s; echo old > own/file; rm own/file")?;
    ensure!(site.sh("brickyard trash keep own")?.ends_with(&format!(" in {}/.trash", site.home.display())));
    ensure!(site.sh("brickyard trash list")?.contains("own/file"));
    let said = site.script(0, "brickyard trash empty ..").run()?.error_text();
    ensure!(said.contains(&format!("skipping the trash of the volume {};", site.home.display())), "{said}");
    site.sh("brickyard trash keep .. --for inherit").map(drop)
}

fn a_target_shows_no_work_of_its_mirror(site: &Site) -> Result<()> {
    site.sh("mkdir ../target; brickyard volume create ../target; brickyard trash keep ../target --for 1d --min-age 0s
        echo 1 | tee own/changed own/removed; brickyard mirror . ../target; echo 2 >> own/changed; rm own/removed")?;
    let report = site.json("brickyard mirror . ../target --json")?;
    let trash = site.sh("brickyard trash list ../target")?;
    ensure!(trash.contains("own/removed") && !trash.contains(".brickyard-mirror"), "{trash}");

    site.sh("brickyard mirror promote ../target")?;
    let snapshot = report["snapshot"].as_str().context("no snapshot")?;
    for command in ["diff ../target/own", "restore ../target/own/changed"] {
        site.ensure_refused(
            NOBODY,
            &format!("brickyard snapshot {command} {snapshot}"),
            "the target of a mirror",
        )?;
    }
    Ok(())
}

/// The crate `backup` interrupts real runs. This case sets the hold of a run by hand, so it needs no timing.
fn no_command_keeps_a_part_of_a_mirrors_run(site: &Site) -> Result<()> {
    let backup = "brickyard backup $(realpath ../second) $LOCAL/second --json";
    let first = site.json(
        "mkdir ../second; brickyard volume create ../second >&2; echo old | tee a > b
        brickyard mirror . ../second --json",
    )?;
    site.sh("echo new | tee a > b; cd ../second; brickyard snapshot create . start
        brickyard snapshot hold . start mirror:mirror:receiving; echo new > a")?;
    for _ in 0..2 {
        let report = site.json(backup)?;
        ensure_lines(&site.sh("cat $LOCAL/second/current/{a,b}")?, &["old", "old"])?;
        ensure!(
            report["snapshot"] == first["snapshot"] && report["unfinished_mirror"] == "mirror",
            "{report}"
        );
    }
    site.ensure_refused(0, "brickyard snapshot create ../second manual", "has not finished its run")?;

    site.sh("brickyard mirror . ../second; brickyard snapshot create ../second manual")?;
    let report = site.json(backup)?;
    ensure!(report["scanned"] == false && report["unfinished_mirror"].is_null(), "{report}");
    ensure_lines(&site.sh("cat $LOCAL/second/current/{a,b}")?, &["new", "new"])?;
    let replaced = first["snapshot"].as_str().context("no snapshot")?;
    site.sh(&format!("! ls ../second/.snapshots | grep {replaced}")).map(drop)
}

const BACKUP: &str = "brickyard backup $PWD/own $LOCAL/backup --json";

fn a_backup_reads_only_the_changed_ranges_of_a_snapshot(site: &Site) -> Result<()> {
    site.sh("cd own; mkdir dir; head -c 9M /dev/urandom > dir/large; seq 9000 > tool; chmod 4755 tool; ln tool ../outside
        touch many-{1..50}")?;
    let own = site.home.join("own");
    let mut versions = vec![(site.json(BACKUP)?, tree::list(&own)?)];
    for (change, most_bytes) in [
        ("printf x | dd of=own/dir/large bs=1 seek=5M conv=notrunc; echo more >> outside", 8192),
        (
            "mv own/dir own/moved; chmod 755 own/tool; fallocate -p -o 1M -l 1M own/moved/large; rm own/many-7",
            0,
        ),
        (
            "truncate -s 5000 own/moved/large; truncate -s 6M own/moved/large; mv own/moved/large own/renamed",
            4096,
        ),
    ] {
        let report = site.sh(change).and_then(|_| site.json(BACKUP))?;
        let [read, examined] = ["read_bytes", "examined"].map(|key| report[key].as_u64().unwrap_or(u64::MAX));
        ensure!(report["scanned"] == false && read <= most_bytes && examined < 10, "{change}: {report}");
        ensure!(site.snapshots()? == [report["snapshot"].as_str().context("no snapshot")?]);
        versions.push((report, tree::list(&own)?));
    }
    let live = site.json(&format!("echo live >> outside; {BACKUP} --no-snapshot"))?;
    ensure!(live["snapshot"].is_null() && live["copied"] == 1, "{live}");
    let last = site.json(&format!("truncate -s -5 outside; {BACKUP}"))?;
    ensure!(last["scanned"] == true && last["copied"] == 1, "{last}");
    versions.push((last, tree::list(&own)?));

    for (report, expected) in versions {
        let version = report["version"].as_str().context("no version")?;
        site.sh(&format!("brickyard restore $LOCAL/backup $LOCAL/{version} --at {version}"))?;
        tree::ensure_same(&expected, &tree::list(&site.cluster.workshop().path().join(version))?)?;
    }
    Ok(())
}

/// An incremental run reads neither copy of an unchanged range, so only a restore and `--full` find the damage.
fn a_patched_copy_inherits_no_damage_unnoticed(site: &Site) -> Result<()> {
    let patch =
        |file: &str, at: &str| format!("printf x | dd of={file} bs=1 seek={at} conv=notrunc status=none");
    site.sh("rm -rf $LOCAL/backup; cd own; seq 300000 | tee decayed overwritten >sound")?;
    site.json(BACKUP)?;
    site.sh(&patch("$LOCAL/backup/current/decayed", "5000"))?;
    site.sh(&patch("$LOCAL/backup/current/overwritten", "1M"))?;
    site.sh(&format!("for file in own/*; do {}; done", patch("$file", "1M")))?;
    let report = site.json(BACKUP)?;
    ensure!(report["copied"] == 3 && report["read_bytes"].as_u64() <= Some(3 * 4096), "{report}");
    site.ensure_refused(0, "brickyard restore $LOCAL/backup $LOCAL/damaged", "current/decayed\" is damaged")?;
    site.sh("test ! -e $LOCAL/damaged/decayed; cmp own/sound $LOCAL/damaged/sound")?;

    let report = site.json(&format!("{BACKUP} --full"))?;
    ensure!(report["damaged"] == 1 && report["copied"] == 0, "{report}");
    site.sh("brickyard restore $LOCAL/backup $LOCAL/repaired; diff -r own $LOCAL/repaired").map(drop)
}

fn a_killed_backup_leaves_no_snapshot(site: &Site) -> Result<()> {
    site.sh("rm -rf $LOCAL/backup; touch own/{1..100}")?;
    // The test holds wherever the signal hits.
    let running = site.script(0, BACKUP).start()?;
    wait::until_true("the backup has its snapshot", LIMIT, || Ok(!site.snapshots()?.is_empty()))?;
    drop(running);
    let report = wait::until("the killed backup has lost its lock", LIMIT, || Ok(site.json(BACKUP).ok()))?;
    ensure!(site.snapshots()? == [report["snapshot"].as_str().context("no snapshot")?]);
    site.sh("diff -r own $LOCAL/backup/current")?;
    Ok(())
}

#[test]
fn a_lost_block_fails_one_file() -> Result<()> {
    const MIRROR: &str = "brickyard mirror . ../copy";
    let mut site = Site::start(Options::default())?;
    site.cluster.allow_logs(&[OUTAGE, CORRUPTION]);
    site.sh(&format!(
        "mkdir ../copy; brickyard volume create ../copy; head -c 6M /dev/urandom > file; cp -p file $LOCAL/old; {MIRROR}"
    ))?;
    let backups = ["brickyard backup $PWD $LOCAL/frozen", "brickyard backup $PWD $LOCAL/live --no-snapshot"];
    site.sh(&backups.join("; "))?;
    std::fs::write(site.cluster.workshop().path().join("new"), seed::bytes(7, 0, 2 << 20))?;
    let rewrite = "dd if=$LOCAL/new of=file bs=2M seek=2 conv=notrunc,fsync";
    site.sh(&format!("printf x | dd of=file conv=notrunc; {rewrite}; echo copied > other"))?;
    site.cluster.stop()?;
    for brick in std::fs::read_dir(site.cluster.data().join("bricks"))? {
        ensure!(rot::flip_in(&brick?.path(), &seed::bytes(7, 1 << 20, 64))? > 0);
    }
    site.cluster.up()?;

    site.ensure_refused(0, MIRROR, "copy/file: Input/output error")?;
    site.sh("cmp other ../copy/other; cmp $LOCAL/old ../copy/file; test ! ../copy/file -nt $LOCAL/old")?;
    for backup in backups.repeat(2) {
        site.ensure_refused(0, backup, "/file: cannot copy the data: Input/output error")?;
    }
    let compare =
        |file: &str| format!("cmp {file} $LOCAL/frozen/current/file; cmp {file} $LOCAL/live/current/file");
    site.sh(&compare("$LOCAL/old"))?;
    site.sh(&format!("{rewrite}; {MIRROR} --verify; cmp file ../copy/file"))?;
    site.sh(&format!("{}; {}", backups.join("; "), compare("file")))?;
    site.cluster.finish()
}

fn a_job_reads_its_directory_as_it_was_at_the_submission(site: &Site) -> Result<()> {
    let job = site.as_user(
        r#"cd own; echo submitted > input
        echo 'cat "$BRICKYARD_SNAPSHOT/input" input; touch "$BRICKYARD_SNAPSHOT/new" 2>/dev/null || echo read-only' |
            brickyard qsub -terse -h -cwd -snapshot -S /bin/sh -o output -e errors
        echo edited > input"#,
    )?;
    ensure!(site.as_user(&format!("brickyard qstat -j {job}"))?.contains(&format!("/.snapshots/job-{job}-")));
    site.ensure_refused(NOBODY, "cd ..; brickyard qsub -snapshot -b y true", "in a volume")?;
    site.as_user(&format!("brickyard qrls {job}"))?;
    wait::until_true("the master deletes the job's snapshot", LIMIT, || Ok(site.snapshots()?.is_empty()))?;
    ensure_lines(&site.sh("tail -3 own/output")?, &["submitted", "edited", "read-only"])?;
    Ok(())
}

fn a_job_without_its_snapshot_does_not_start(site: &Site) -> Result<()> {
    let job = site.as_user("cd own; brickyard qsub -terse -h -cwd -snapshot -b y touch started")?;
    site.sh("brickyard snapshot delete . $(ls .snapshots)")?;
    site.as_user(&format!("brickyard qrls {job}"))?;
    let details = wait::until("the job is in error", LIMIT, || {
        let details = site.as_user(&format!("brickyard qstat -j {job}"))?;
        Ok(details.contains("error reason").then_some(details))
    })?;
    ensure!(details.contains("was deleted") && !site.home.join("own/started").exists(), "{details}");
    site.as_user(&format!("brickyard qdel {job}")).map(drop)
}

fn a_user_cannot_pin_a_snapshot(site: &Site) -> Result<()> {
    // The master leaves this one, because a job may yet get its number.
    const FUTURE: &str = "job-999999-0123abcd";
    site.ensure_refused(NOBODY, "brickyard snapshot create . job-77", "qsub -snapshot")?;
    site.as_user(&format!("mkdir .snapshots/{FUTURE} .snapshots/job-77"))?;
    site.ensure_refused(NOBODY, &format!("brickyard snapshot hold . {FUTURE} x"), "the owner of the volume")?;
    wait::until_true("the master deletes the snapshot of no job", LIMIT, || {
        Ok(site.snapshots()? == [FUTURE])
    })?;
    site.sh(&format!("brickyard snapshot delete . {FUTURE}")).map(drop)
}
