//! The `.snapshots` of the directories below a volume's root.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::{HostCluster, Run, Shape, snapshots};

use super::{ANN, BOB, DENIED, READ_ONLY, ROOT, Site};

const MISSING: &str = "No such file or directory";

pub(super) fn every_directory_shows_its_snapshots(site: Site<'_>) -> Result<()> {
    site.run(
        ANN,
        "mkdir .snapshots/empty; mkdir -p a/{moved,replaced/sub} b; ln -s moved a/link
         echo 1 >a/moved/file; echo 2 >a/replaced/sub/file; mkdir .snapshots/old
         mv a/moved b; rm -r a/replaced a/link; mkdir -p a/replaced/sub a/{link,new}; mkdir .snapshots/young",
    )?;
    site.prints(ANN, "cat {b/moved,a/replaced/sub}/.snapshots/old/file", "1\n2")?;
    site.prints(ANN, "ls -A b/moved; ls -A b/moved/.snapshots", "file\nold\nyoung")?;
    site.prints(ANN, "ls a/new/.snapshots; ls a/link/.snapshots", "young\nyoung")?;
    site.run(ANN, "test ! -e a/.snapshots/old/moved/.snapshots; test ! -e ../.snapshots")?;
    site.prints(
        ANN,
        "cd b/moved/.snapshots/.times; times=(@GMT-????.??.??-??.??.??); cat ${times[-1]}/file",
        "1",
    )?;
    site.run(
        ROOT,
        "for name in old young; do test b/moved/file -ef b/moved/.snapshots/.raw/$name/file; done",
    )?;
    site.fails(ANN, "ls b/.snapshots/.raw", DENIED)?;
    // Other paths to the same directory leave its parent alone.
    site.run(
        ANN,
        "top=$PWD; cd b/moved/.snapshots/old; ls $top/{.snapshots/old/a,a/.snapshots/old}/moved
         test ../.. -ef $top/b/moved",
    )?;
    site.run(ANN, "rm -r a b")
}

pub(super) fn snapshot_of_a_directory_needs_the_rights_of_its_ancestors(site: Site<'_>) -> Result<()> {
    site.run(
        ROOT,
        "kinds='private granted barred group shunned'
         for kind in $kinds; do mkdir -p $kind/middle/dir; echo text >$kind/middle/dir/file; done
         chmod 700 private granted; setfacl -m u:2002:x granted; setfacl -m u:2002:- barred
         chgrp 3000 group shunned; chmod 710 group; chmod 705 shunned
         mkdir .snapshots/s
         for kind in $kinds; do mv $kind/middle/dir from-$kind; done
         setfacl -b barred granted; chmod 755 $kinds; mkdir private/middle/dir",
    )?;
    for (dir, is_open_to_bob, is_open_to_member) in [
        ("from-private", false, false),
        ("private/middle/dir", false, false),
        ("from-granted", true, true),
        ("from-barred", false, false),
        ("from-group", false, true),
        ("from-shunned", true, false),
    ] {
        let file = format!("{dir}/.snapshots/s/file");
        for (groups, is_open) in [("--clear-groups", is_open_to_bob), ("--groups=3000", is_open_to_member)] {
            // Root fills the kernel's caches first.
            let bob = format!("ls -l {dir}/.snapshots; cat {file}");
            let bob = format!("{{ {bob}; }} >/dev/null; setpriv --reuid={BOB} --regid={BOB} {groups}");
            site.prints(ROOT, &format!("{bob} ls {dir}/.snapshots"), if is_open { "s" } else { "" })?;
            if is_open {
                site.prints(ROOT, &format!("{bob} cat {file}"), "text")?;
            } else {
                site.fails(ROOT, &format!("{bob} cat {file}"), MISSING)?;
            }
        }
    }
    site.prints(ANN, "ls from-granted/.snapshots/.times", "")
}

pub(super) fn the_name_is_reserved_until_a_volume_frees_it(site: Site<'_>) -> Result<()> {
    site.run(ANN, "mkdir dir; touch file; mkdir .snapshots/s")?;
    site.fails(ANN, "mkdir -p dir/.snapshots/new", READ_ONLY)?;
    site.fails(ANN, "rmdir dir/.snapshots/s", READ_ONLY)?;
    for create in ["mkdir", "mkfifo", "ln -sT target", "ln -T file"] {
        site.fails(ANN, &format!("{create} dir/.snapshots"), "File exists")?;
    }
    site.prints(ANN, "ls -A dir; ls dir/.snapshots", "s")?;
    copiers_read_the_snapshots(&site)?;

    let set = format!("{} volume snapshots .", site.program()?.display());
    site.fails(BOB, &format!("{set} root"), "cannot change the volume")?;
    site.prints(ANN, &format!("{set}; {set} root; {set}"), "everywhere\nroot")?;
    site.prints(ANN, "test ! -e dir/.snapshots; ls .snapshots", "s\nu")?;
    copiers_create_the_entry(&site)?;

    // A stored entry stays visible until it is renamed.
    site.prints(
        ANN,
        &format!("{set} everywhere; cd kinds/filled; ls .snapshots ../../dir/.snapshots/s"),
        "../../dir/.snapshots/s:\n\n.snapshots:\n1",
    )?;
    site.prints(ANN, "cd kinds/filled; mv .snapshots stored; ls .snapshots", "t")
}

/// Each program copies `.snapshots` of every type into directories that a snapshot has.
fn copiers_create_the_entry(site: &Site<'_>) -> Result<()> {
    let script = "mkdir -p kinds/{empty/.snapshots,filled/.snapshots/1,file,link} to-{0..5}/{empty,filled,file,link}
        echo text | tee kinds/file/.snapshots kinds/filled/.snapshots/1/file; chmod 750 kinds/filled/.snapshots
        ln -sT target kinds/link/.snapshots; mkdir .snapshots/t
        cp -r kinds/. to-0; cp -a kinds/. $PWD/to-1; rsync -rl kinds/ to-2; rsync -aO kinds/ to-3
        for kind in empty filled file link; do cp -a kinds/$kind/.snapshots to-4/$kind; done
        list() { (cd $1; find . -printf '%p %M %l\\n' | sort); }
        for copy in to-{0..4}; do diff <(list kinds) <(list $copy) >&2; diff -r --no-dereference kinds $copy >&2; done
        cp -r .snapshots/t/kinds/. to-5; diff <(list kinds) <(list to-5) >&2
        cd kinds; git init -q; git add .; git -c user.name=a -c user.email=a@b commit -qm first
        rm -r */.snapshots; git checkout -q .; git diff --exit-code >&2; test -L link/.snapshots";
    site.run(ANN, script)
}

fn copiers_read_the_snapshots(site: &Site<'_>) -> Result<()> {
    let script = "mkdir -p work/out; cd work; echo text >file; git init -q; mkdir ../.snapshots/u; ln -s .snapshots/u last
        cp last/file out/0; cp -r .snapshots/ out/1; rsync .snapshots/u/file out/2
        rsync -a --compare-dest=$PWD/.snapshots/u file out/same/; rmdir out/same
        git -C .snapshots/u rev-parse --absolute-git-dir >&2; (cd .snapshots/u; git ls-files -o >&2)
        cat out/{0,1/u/file,2} | grep -c text";
    site.prints(ANN, script, "3")
}

pub(super) fn bind_mount_of_a_subdirectory_has_snapshots(site: Site<'_>) -> Result<()> {
    let bound = site.cluster.workshop().dir("home")?;
    site.run(
        ROOT,
        "mkdir -p home/dir; echo text >home/dir/file; touch other; mkdir .snapshots/s; rm home/dir/file",
    )?;
    site.run(ROOT, &format!("mount --bind home {}", bound.display()))?;
    let there = |script: &str| format!("volume=$PWD; cd {}; {script}", bound.display());
    // The lookup through the volume's root must not move the working directory there.
    let climb = "cd .snapshots/s/dir; ls $volume/.snapshots/s/home/dir; ls ..; ls ../..; ls ../../..";
    site.prints(ROOT, &there(climb), "file\ndir\ns\ndir")?;
    site.run(ROOT, &there("mkdir .snapshots/job-1; test -d $volume/.snapshots/job-1"))?;
    restore(&bound.join("dir/file"))?;
    let taken = Run::new(binary()?).args(["snapshot", "create"]).arg(&bound).arg("new").run()?;
    ensure!(taken.error_text().contains("outside this mount"), "{}", taken.error_text());
    Run::new("umount").arg(&bound).ok()?;
    Ok(())
}

/// Restores a file from the snapshot `s`.
fn restore(file: &Path) -> Result<()> {
    Run::new(binary()?).args(["snapshot", "restore"]).arg(file).args(["--from", "s"]).ok()?;
    ensure!(fs::read(file)? == b"text\n");
    Ok(())
}

#[test]
fn mount_of_a_subdirectory_shows_only_its_own_past() -> Result<()> {
    let mut cluster = HostCluster::prepare_with_bricks(Shape { bricks: 1, replicas: 1 })?;
    let volume = snapshots::new_volume(&cluster.add_mount()?, "volume")?;
    let script =
        "mkdir -p ann/own bob/gift; echo text | tee ann/own/{0,1} bob/gift/file; setfacl -m u:2002:- .
        mkdir .snapshots/s; rm ann/own/*; mv bob/gift ann; mkdir .snapshots/t";
    Run::bash(script).cwd(&volume).ok()?;
    ensure!(volume.join("ann/gift/.snapshots/s/file").exists());
    let token = cluster.token("client", &["--dir", "/volume/ann"])?;
    for (number, options) in [String::new(), format!(",token={token}")].iter().enumerate() {
        let home = cluster.add_mount_of("/volume/ann", options)?;
        let listed = Run::bash("ls .snapshots; ls gift/.snapshots").cwd(&home).ok()?.text();
        ensure!(listed == "s\nt\nt", "mount {number}: {listed}");
        for name in ["s", ".raw/s"] {
            ensure!(!snapshots::path(&home.join("gift"), name).exists());
        }
        restore(&home.join(format!("own/{number}")))?;
    }
    cluster.finish()
}
