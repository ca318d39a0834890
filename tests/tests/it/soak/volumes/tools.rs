//! Samba, restic and tar on snapshots, with the settings and commands of the manual.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::link_binary;
use brickyard_tests::run::need;
use brickyard_tests::{Cluster, Options, Run, wait};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(90);
const EXPORT_PAGE: &str = include_str!("../../../../../docs/admin/export.md");
const BACKUP_PAGE: &str = include_str!("../../../../../docs/admin/backup.md");
/// Samba listens on the loopback address, keeps its state in `STATE`, and lets a guest read.
const SAMBA_GLOBALS: &str = "[global]
server role = standalone server
interfaces = 127.0.0.1
bind interfaces only = yes
disable netbios = yes
load printers = no
disable spoolss = yes
map to guest = bad user
guest account = nobody
guest ok = yes
private dir = STATE
lock directory = STATE
state directory = STATE
cache directory = STATE
pid directory = STATE
ncalrpc dir = STATE/rpc
log file = STATE/log
";

/// The code block of a page that contains these words.
fn block<'a>(page: &'a str, words: &str) -> Result<&'a str> {
    let found = page.split("```").skip(1).step_by(2).find(|block| block.contains(words));
    let (_language, code) = found.and_then(|block| block.split_once('\n')).context("the manual lacks it")?;
    Ok(code)
}

/// A cluster with the volume `home`.
fn start() -> Result<Cluster> {
    let cluster = Cluster::start(Options { bricks: Some(1), replicas: Some(1), ..Options::default() })?;
    link_binary(&cluster.workshop().dir("bin")?.join("brickyard"))?;
    cluster.dir("home")?;
    sh(&cluster, "chmod 755 .; brickyard volume create .")?;
    Ok(cluster)
}

/// Runs a script in the volume. It can use the paths of the manual.
fn sh(cluster: &Cluster, script: &str) -> Result<String> {
    let home = cluster.mount().join("home");
    let local = cluster.workshop().path();
    let script = script.replace("/mnt/brickyard/home", &home.to_string_lossy());
    let script = script.replace("/srv/nightly", &local.to_string_lossy());
    let run = Run::bash(&format!("umask 022; {script}")).cwd(home);
    let run = run.env("PATH", format!("{}:{}", local.join("bin").display(), std::env::var("PATH")?));
    let run = run.env("RESTIC_REPOSITORY", local.join("restic")).env("RESTIC_CACHE_DIR", local.join("cache"));
    Ok(run.env("RESTIC_PASSWORD", "test").ok()?.text())
}

#[test]
fn samba_shows_an_hourly_and_a_daily_version() -> Result<()> {
    need(&[("smbclient", "smbclient")])?;
    let cluster = start()?;
    for (period, schedule) in [("hourly", "hourly=24"), ("daily", "hourly=24,daily=14")] {
        // Samba tells versions apart by their seconds.
        sh(
            &cluster,
            &format!("mkdir -p ann/work; echo {period} | tee ann/work/file > ann/work/removed; sleep 2"),
        )?;
        sh(&cluster, &format!("brickyard snapshot schedule . {schedule}"))?;
        wait::until_true("the schedule takes a snapshot", LIMIT, || {
            Ok(sh(&cluster, "ls .snapshots")?.contains(period))
        })?;
    }
    sh(&cluster, "brickyard snapshot schedule . off; echo live > ann/work/file; rm ann/work/removed")?;

    let state = cluster.workshop().dir("smb")?;
    let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
    let mut text = SAMBA_GLOBALS.replace("STATE", &state.to_string_lossy());
    text.push_str(&format!("smb ports = {port}\n"));
    for (share, path) in [("volume", "home"), ("ann", "home/ann")] {
        text.push_str(&format!("[{share}]\npath = {}\n", cluster.mount().join(path).display()));
        text.push_str(block(EXPORT_PAGE, "shadow_copy2")?);
    }
    let configuration = state.join("smb.conf");
    std::fs::write(&configuration, text)?;
    let smbd = Run::new("/usr/sbin/smbd").args(["-F", "--no-process-group", "-s"]).arg(&configuration);
    let smbd = smbd.arg("-l").arg(&state).start()?;
    wait::until_true("smbd listens", LIMIT, || Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok()))?;

    for (share, dir) in [("volume", "ann/work"), ("ann", "work")] {
        let ask = |command: String| -> Result<String> {
            let run = Run::new("smbclient").arg("-s").arg(&configuration).arg("-N");
            let run = run.arg("-p").arg(port.to_string()).arg(format!("//127.0.0.1/{share}"));
            Ok(run.arg("-c").arg(command).ok()?.text())
        };
        let listed = ask(format!("allinfo {dir}/file"))?;
        let versions = Vec::from_iter(listed.lines().filter(|line| line.starts_with("@GMT-")));
        for name in ["file", "removed"] {
            let mut contents = BTreeSet::new();
            for version in &versions {
                let copy = state.join("copy");
                ask(format!("get {version}/{dir}/{name} {}", copy.display()))?;
                contents.insert(std::fs::read_to_string(&copy)?);
                std::fs::remove_file(&copy)?;
            }
            ensure!(
                contents.iter().eq(["daily\n", "hourly\n"]),
                "{share}: {name} had {contents:?} in {listed}"
            );
        }
    }
    drop(smbd);
    // The processes of Samba must have left the mount before it ends.
    sh(&cluster, "sleep 1")?;
    cluster.finish()
}

/// The new, changed and unchanged files of a run of restic.
fn restic(cluster: &Cluster, name: &str, commands: &str) -> Result<[Option<u64>; 3]> {
    let commands = commands.replace("restic backup", "restic backup --json");
    let said = sh(cluster, &format!("name={name}; {commands}"))?;
    let summary: Value = serde_json::from_str(said.lines().last().context("restic said nothing")?)?;
    Ok(["files_new", "files_changed", "files_unmodified"].map(|field| summary[field].as_u64()))
}

#[test]
fn restic_and_tar_read_only_the_changed_files() -> Result<()> {
    need(&[("restic", "restic")])?;
    let mut cluster = start()?;
    let tar = block(BACKUP_PAGE, "--no-check-device")?;
    let as_root = block(BACKUP_PAGE, "restic backup")?;
    let as_user = as_root.replace(".raw/", "").replace("/srv/nightly/home", "/srv/nightly/own");
    let as_user = as_user.replace("restic backup", "restic backup --ignore-inode");
    let fill =
        "mkdir -p a/b; for n in {1..20}; do seq $((n * 500)) > a/b/$n; done; seq 9 | tee changed > late";
    sh(&cluster, &format!("{fill}; sync changed late a/b/*; restic init; sleep 4"))?;

    // One file changes after the snapshot, and before tar starts.
    sh(
        &cluster,
        &format!("tar() {{ seq 9 >> late; sync late; sleep 1; command tar \"$@\"; }}; name=one; {tar}"),
    )?;
    for commands in [as_root, as_user.as_str()] {
        assert_eq!(restic(&cluster, "one", commands)?, [22, 0, 0].map(Some));
    }

    sh(&cluster, "seq 9 >> changed; seq 9 > a/new")?;
    cluster.restart()?;
    sh(&cluster, &format!("name=two; {tar}"))?;
    let archived = sh(&cluster, "tar -tf /srv/nightly/two.tar | grep -v '/$' | sort")?;
    assert_eq!(archived, "./a/new\n./changed\n./late");
    for commands in [as_root, as_user.as_str()] {
        assert_eq!(restic(&cluster, "two", commands)?, [1, 2, 20].map(Some));
    }
    cluster.finish()
}
