//! `snapshot diff` across renames and links, and `snapshot rollback`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::link_binary;
use brickyard_tests::run::{NOBODY, need};
use brickyard_tests::test_dir::sized;
use brickyard_tests::{Cluster, Options, Run};

/// `state DIR` prints all that a rollback brings back. The tar stream has the content and the hard links.
const FUNCTIONS: &str = r#"
state() (
    cd "$1"
    find . -name .trash -prune -o -printf '%p %y %m %U %G %T@ %l\n' | sort
    find . -name .trash -prune -o ! -type l -print | sort | xargs getfattr -d -m - -e hex
    tar c --sort=name --exclude=.trash . | cksum
)
same() { test "$1" = "$2" || { diff <(echo "$1") <(echo "$2") >&2; exit 9; }; }
rollback() { brickyard snapshot rollback "$@" | sed -n 's/^took the snapshot //p'; }
"#;

/// A volume of its own in a shared cluster.
struct Site {
    home: PathBuf,
    /// The search path, with a link to the program that every user can run.
    path: String,
}

impl Site {
    fn script(&self, uid: u32, script: &str) -> Run {
        let run =
            Run::as_user(uid, "bash").args(["-eo", "pipefail", "-c"]).arg(format!("{FUNCTIONS}{script}"));
        // Each change at a depth of 1,000 updates as many totals.
        run.cwd(&self.home).env("PATH", &self.path).limit(Duration::from_secs(600))
    }

    fn sh(&self, uid: u32, script: &str) -> Result<String> {
        Ok(self.script(uid, script).ok()?.text())
    }

    fn ensure_fails(&self, uid: u32, script: &str, words: &str) -> Result<()> {
        let said = self.script(uid, script).run()?.exited_with(&[1])?.error_text();
        ensure!(said.contains(words), "{script}: {said}");
        Ok(())
    }
}

#[test]
fn changes_are_listed_and_rolled_back() -> Result<()> {
    type Case = fn(&Site) -> Result<()>;
    need(&[("setfacl", "acl"), ("setfattr", "attr"), ("chattr", "e2fsprogs")])?;
    let cluster = Cluster::start(Options { bricks: Some(1), replicas: Some(1), ..Options::default() })?;
    let bin = cluster.workshop().dir("bin")?;
    link_binary(&bin.join("brickyard"))?;
    let path = format!("{}:{}", bin.display(), std::env::var("PATH")?);
    for (name, case) in [
        ("diff", a_diff_shows_changes_across_renames_and_links as Case),
        ("root", root_rolls_back_by_the_clusters_diff),
        ("owner", the_owner_rolls_back_by_a_walk),
        ("outside", a_rollback_changes_nothing_outside_its_tree),
        ("moved", a_rollback_follows_its_directory),
        ("failed", a_second_run_completes_a_failed_rollback),
        ("refused", a_refused_rollback_leaves_no_snapshot),
        ("quota", a_rollback_needs_only_the_quota_that_it_adds),
        ("held", a_rollback_holds_its_snapshots),
        ("interrupted", an_interrupted_rollback_leaves_old_and_new_files),
        ("deep", every_command_handles_a_deep_tree),
        ("settings", a_rollback_keeps_quotas_and_leaves_the_trash_alone),
    ] {
        let site = Site { home: cluster.dir(name)?, path: path.clone() };
        site.sh(0, "chmod 755 .; brickyard volume create .")?;
        case(&site).with_context(|| format!("in the case {name}"))?;
    }
    cluster.finish()
}

fn a_diff_shows_changes_across_renames_and_links(site: &Site) -> Result<()> {
    site.sh(
        0,
        "mkdir old new sub; cd old; mkdir default; touch acl attribute flag owner same; echo 1 > data; seq 9000 > large
        setfacl -m u:1:r acl same; setfacl -d -m u:1:r default; setfattr -n user.state -v draft attribute flag
        touch -d @5 data large; ln -s a link; cd ..; touch sub/linked; ln sub/linked newest
        brickyard snapshot create . a
        mv old/* new; echo more > newest; cd new
        setfacl -m u:2:r -x u:1 acl; setfacl -d -m u:1:w default; setfattr -n user.state -v final attribute; chown 1 owner
        setfattr -x user.state flag; chattr +a flag; echo 2 > data; printf x | dd of=large conv=notrunc; touch -d @5 data large
        ln -sf b link; cd ..
        brickyard snapshot create . b; chattr -a new/flag",
    )?;
    let found = site.sh(0, "brickyard snapshot diff new a b | grep '^[M+] new/.'")?;
    let expected = "M new/acl\nM new/attribute\nM new/data\nM new/default/\nM new/flag\nM new/large\n+ new/link\nM new/owner";
    ensure!(found == expected, "{found}");
    for uid in [0, NOBODY] {
        let found = site.sh(uid, "cd sub; brickyard snapshot diff a b")?;
        ensure!(found == "M sub/linked", "{found}");
    }
    Ok(())
}

fn root_rolls_back_by_the_clusters_diff(site: &Site) -> Result<()> {
    a_rollback_undoes_every_kind_of_change(site, 0)
}

fn the_owner_rolls_back_by_a_walk(site: &Site) -> Result<()> {
    a_rollback_undoes_every_kind_of_change(site, NOBODY)
}

fn a_rollback_undoes_every_kind_of_change(site: &Site, uid: u32) -> Result<()> {
    site.sh(0, &format!("chown {uid}:{uid} ."))?;
    let script = r#"
        mkdir -p big/inner parent/child gone/deep was-dir locked; touch big/inner/same parent/p parent/child/c gone/deep/f
        echo 1 | tee text was-file one moved locked/f > untouched; ln one two; ln -s text link; mkfifo fifo
        seq 90000 > sparse; truncate -s 9M sparse; setfacl -m u:1:r text; setfattr -n user.a -v 1 text parent; chmod 555 locked
        old=$(state .); kept=$(stat -c '%i %z' untouched big/inner/same); brickyard snapshot create . a

        mkdir new; mv big moved new/; mv parent/child child; mv parent child/; mv child parent; rm -r gone fifo two
        rmdir was-dir; rm was-file; mkdir was-file; touch was-dir was-file/f; ln -sf one link; echo 2 | tee text one locked/f
        printf x | dd of=sparse bs=1 seek=5M conv=notrunc; setfattr -n user.b -v 2 . parent/parent; setfacl -d -m u:1:r .
        new=$(state .)

        undo=$(rollback . a); same "$old" "$(state .)"; same "$kept" "$(stat -c '%i %z' untouched big/inner/same)"
        test "$(du -k sparse | cut -f1)" -lt 4000
        rollback . a; same "$old" "$(state .)"
        rollback . "$undo"; same "$new" "$(state .)"; same 4 "$(ls .snapshots | wc -l)""#;
    site.sh(uid, script).map(drop)
}

fn a_rollback_changes_nothing_outside_its_tree(site: &Site) -> Result<()> {
    let script = r#"
        mkdir -p tree/{leaves,dir} out/{comes,secret}; echo 1 | tee tree/{first,dir/f} out/{comes/f,secret/f} > tree/shared
        ln tree/first tree/leaves/second; ln tree/shared out/shared; chmod 4755 tree/dir/f
        old=$(state tree); brickyard snapshot create . a
        mv tree/leaves out/; mv out/comes tree/; echo 2 > out/shared; rm -r tree/dir; ln -s ../out/secret tree/dir; mv tree renamed
        outside=$(state out)
        rollback renamed a; same "$old" "$(state renamed)"; same "$outside" "$(state out)""#;
    site.sh(0, script)?;
    site.sh(0, &format!("ln -s out link; chown -h {NOBODY} link"))?;
    site.ensure_fails(0, "rollback link a", "symbolic link")
}

fn a_rollback_follows_its_directory(site: &Site) -> Result<()> {
    let script = r#"
        brickyard volume snapshots . root; mkdir a b a/.snapshots; echo A > a/f; echo B > b/f; brickyard snapshot create . s
        mv b b2; mv a b; echo new > b/f; rollback b s; same A "$(cat b/f)""#;
    site.sh(0, script).map(drop)
}

fn a_second_run_completes_a_failed_rollback(site: &Site) -> Result<()> {
    let old =
        site.sh(0, "mkdir dir; echo 1 | tee dir/f > other; brickyard snapshot create . a >&2; state .")?;
    site.sh(0, "mv dir moved; echo 2 | tee dir other; chattr +i dir")?;
    site.ensure_fails(0, "rollback . a", "run it again")?;
    ensure!(site.sh(0, "cat dir other")? == "2\n1");
    let found = site.sh(0, "chattr -i dir; rollback . a >&2; state .")?;
    ensure!(found == old, "{found}\ninstead of\n{old}");
    Ok(())
}

fn a_refused_rollback_leaves_no_snapshot(site: &Site) -> Result<()> {
    site.sh(0, "touch file; brickyard snapshot create . a; mkdir new; echo 2 > file")?;
    site.ensure_fails(NOBODY, "rollback . a", "snapshot restore")?;
    site.ensure_fails(0, "rollback file a", "not a directory")?;
    site.ensure_fails(0, "rollback new a", "has no directory")?;
    site.ensure_fails(0, "rollback . b", "no such snapshot")?;
    site.sh(0, &format!("chown {NOBODY} ."))?;
    site.ensure_fails(NOBODY, "rollback . a", "belongs to another user")?;
    site.sh(0, "brickyard snapshot hold . a mirror:mirror:receiving")?;
    site.ensure_fails(0, "rollback . a", "has not finished its run")?;
    ensure!(
        site.sh(0, "brickyard snapshot release . a mirror:mirror:receiving; ls .snapshots; cat file")?
            == "a\n2"
    );
    Ok(())
}

fn a_rollback_keeps_quotas_and_leaves_the_trash_alone(site: &Site) -> Result<()> {
    site.sh(0, &format!("chown {NOBODY}:{NOBODY} .; brickyard trash keep . --for 1d --min-age 0s"))?;
    site.sh(
        NOBODY,
        "mkdir home; echo 1 | tee home/text > home/removed; brickyard snapshot create . a; rm home/removed",
    )?;
    for uid in [0, NOBODY] {
        site.sh(0, "brickyard quota set home --files 100")?;
        site.sh(NOBODY, "mkdir home/new; echo 2 | tee home/text home/new/{1..5}")?;
        let quota = "getfattr --only-values -n user.brickyard.quota home";
        let before = site.sh(0, &format!("brickyard quota set home --files 5 >&2; {quota}"))?;
        site.sh(uid, if uid == 0 { "rollback . a" } else { "rollback home a" })?;
        ensure!(site.sh(0, quota)? == before);
        let found = site.sh(0, "ls -A home; cat home/text; find .trash -type f -printf '%f\\n'")?;
        ensure!(found == "removed\ntext\n1\nremoved", "{found}");
    }
    Ok(())
}

/// The quotas of the volume, of a directory and of the owner are all exceeded.
fn a_rollback_needs_only_the_quota_that_it_adds(site: &Site) -> Result<()> {
    /// A user without files in the other cases.
    const OWNER: u32 = 64_321;
    site.sh(0, &format!("chown {OWNER}:{OWNER} ."))?;
    let fill = "mkdir -p home/{dir,gone}; cd home; for n in 1 2 3; do head -c 1M /dev/urandom > $n; done
        echo small > small; ln 1 dir/link; ln -s 1 symlink; cd ..; brickyard snapshot create . a >&2; state .";
    let old = site.sh(OWNER, fill)?;
    let set_quotas = |size: &str| {
        site.sh(
            0,
            &format!("for of in . home '--user {OWNER} .'; do brickyard quota set $of --size {size}; done"),
        )
    };
    // The owner can also return to a snapshot that another has taken.
    site.sh(0, "brickyard snapshot create . of-root")?;
    for (uid, goal) in [(0, "a"), (OWNER, "of-root")] {
        set_quotas("100M")?;
        site.sh(OWNER, "cd home; for f in 1 2 small; do seq 9999 >> $f; done; rmdir gone; mv dir moved; ln -sfT 2 symlink; touch new; sync *[0-9l]")?;
        set_quotas("1M")?;
        site.ensure_fails(OWNER, "rollback . a", "more than twice the limit")?;
        set_quotas(if uid == 0 { "1M" } else { "2900K" })?;
        let undo = site.sh(uid, &format!("rollback . {goal}"))?;
        let found = site.sh(OWNER, "state .")?;
        ensure!(found == old, "{found}\ninstead of\n{old}");
        site.ensure_fails(
            uid,
            &format!("rollback . {undo}"),
            "nothing was changed: the files do not fit into",
        )?;
        ensure!(site.sh(OWNER, "state .")? == old);
    }
    set_quotas("none").map(drop)
}

/// Stops a rollback to `a` when it has brought back the first file. `$pid` is its process.
const STOP_MIDWAY: &str = r#"brickyard snapshot rollback . a >/dev/null & pid=$!
    until grep -qs old dir/100; do kill -0 $pid; done; kill -STOP $pid"#;

fn fill_and_change(site: &Site) -> Result<()> {
    site.sh(0, "mkdir dir last; touch last/file; for n in {100..999}; do echo old > dir/$n; done; brickyard snapshot create . a
        for n in {100..999}; do echo new > dir/$n; done; mv last moved").map(drop)
}

fn a_rollback_holds_its_snapshots(site: &Site) -> Result<()> {
    fill_and_change(site)?;
    let script = format!("{STOP_MIDWAY}
        for name in $(ls .snapshots); do brickyard snapshot delete . $name 2>&1 | grep -c in-use: || true; done
        kill -CONT $pid; wait $pid; cat dir/* | uniq; brickyard snapshot delete . $(ls .snapshots)");
    let found = site.sh(0, &script)?;
    ensure!(found == "1\n1\nold", "{found}");
    Ok(())
}

fn an_interrupted_rollback_leaves_old_and_new_files(site: &Site) -> Result<()> {
    fill_and_change(site)?;
    let script = format!(
        "{STOP_MIDWAY}; kill -TERM $pid; kill -CONT $pid; wait $pid || echo $?
        ls -A . moved; ls -A dir | wc -l; cat dir/* | uniq; brickyard snapshot delete . a"
    );
    let found = site.sh(0, &script)?;
    ensure!(found == "1\n.:\ndir\nmoved\n\nmoved:\nfile\n900\nold\nnew", "{found}");
    Ok(())
}

/// The time grows with the square of the depth, so only the full size reaches the limit.
fn every_command_handles_a_deep_tree(site: &Site) -> Result<()> {
    const LIMIT: usize = 1000;
    let depth = sized(100, LIMIT)?;
    let script = r#"ulimit -Sn 1024; mkdir -p $deep; echo old > ${deep}f
        brickyard snapshot create . a >&2; echo new > ${deep}f; same "M ${deep}f" "$(brickyard snapshot diff . a)"
        rollback . a >&2; cat ${deep}f; echo new > ${deep}f
        brickyard snapshot restore d --from a --replace >&2; cat ${deep}f
        brickyard clone d e; cat e/${deep:2}f"#;
    let found = site.sh(0, &format!("deep={}; {script}", "d/".repeat(depth - 1)))?;
    ensure!(found == "old\nold\nold", "{found}");
    if depth < LIMIT {
        return Ok(());
    }
    site.ensure_fails(0, "mkdir -p x/y/z; mv e x/y/z; brickyard clone x copy", "more than 1000 components")?;
    site.ensure_fails(0, "rollback . a", ": 2 entries failed")
}
