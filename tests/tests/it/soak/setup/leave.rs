//! `brickyard leave`, and hosts that have joined while the cluster had only its first server.

use anyhow::{Result, ensure};
use brickyard_tests::fresh::Fresh;

const DISK: &str = "--disk /dev/sdb --format";
const HEALTH: &str = "brickyard status --json | grep '\"health\"'";
const READ: &str = "seq 2000000 | cmp - /mnt/brickyard/data";

/// Repeats `brickyard leave`, and kills it after each of its calls of these programs.
const INTERRUPTED_LEAVE: &str = r#"
mkdir killers; touch tries
cat >killer <<'END'
#!/bin/bash
PATH=${PATH#*:}; call="${0##*/} $*"
"${0##*/}" "$@" || exit
case $call in *" is-"*|*" -sel"|*" ufw "*|"rm -f "*/server.cred) exit;; esac
grep -qxF -- "$call" /srv/tries || { echo "$call" >>/srv/tries; kill -9 $PPID; }
END
chmod +x killer
for name in systemctl env umount mkdir find mv rm; do ln -s ../killer killers/$name; done
until PATH=/srv/killers:$PATH brickyard leave; do [ $? = 137 ] || exit 1; done
"#;

fn has(text: &str, part: &str) -> Result<()> {
    ensure!(text.contains(part), "{part:?} is not in:\n{text}");
    Ok(())
}

#[test]
fn hosts_leave_safely_and_join_again() -> Result<()> {
    let mut hosts = Fresh::new(4)?;
    has(&hosts.sh("server1", "brickyard leave")?, "in no cluster")?;
    hosts
        .sh("server1", &format!("brickyard setup {DISK}; cd /mnt/brickyard; seq 2000000 >data; sync data"))?;
    has(&hosts.refusal("server1", "brickyard leave")?, "last namespace server")?;
    let restricted = hosts.sh("server1", "brickyard token host --no-admin")?;
    hosts.sh("server4", &format!("brickyard join {restricted} {DISK}"))?;

    let token = hosts.sh("server1", "brickyard token host --uses 2")?;
    for done in hosts.run_at_once(&["server2", "server3"], &format!("brickyard join {token} {DISK}"))? {
        done.success()?;
    }
    hosts.until("server2", HEALTH, "\"healthy\"")?;

    hosts.sh("server1", "qsub -b y -q all.q@server1 -wd /mnt/brickyard sleep 1000")?;
    hosts.until("server1", "qstat -s r", "all.q@server1")?;
    has(&hosts.refusal("server1", "brickyard leave")?, "`qdel 1`")?;
    hosts.sh("server1", "qdel 1; while qstat | grep -q sleep; do sleep 0.2; done")?;
    has(&hosts.refusal("server1", "cd /mnt/brickyard; brickyard leave")?, "run `cd` first")?;
    let while_used = "(cd /mnt/brickyard; exec sleep 100) >/dev/null 2>&1 & trap 'kill $!; wait' EXIT
                      until grep -q sleep /proc/$!/comm; do :; done; brickyard leave";
    has(&hosts.refusal("server1", while_used)?, "(sleep) first")?;
    let plan = hosts.sh("server1", "brickyard leave --dry-run")?;
    eprintln!("{plan}");
    has(&plan, "brickyard brick drain 0 --wait")?;
    hosts.sh("server1", &format!("systemctl is-active brickyard-agent; {READ}"))?;

    hosts.sh("server1", "cp brickyard/namespace/admin.cred .")?;
    has(&hosts.sh("server1", INTERRUPTED_LEAVE)?, "the other two both have to run")?;
    ensure!(hosts.machine("server1")?.services().is_empty());
    hosts.sh("server1", "! grep ' brickyard ' /etc/fstab /proc/mounts")?;
    hosts.sh(
        "server1",
        "ls brickyard/disk1/removed-brick-*/brick.json; ! find brickyard /etc/brickyard | grep -E 'ca.pem|admin.cred|-backups'",
    )?;
    let traces = "brickyard status; brickyard namespace list; brickyard node list; qhost
                  brickyard credential list | grep -v 'revoked\\|namespace'";
    let traces = hosts.sh("server2", traces)?;
    ensure!(!traces.contains("server1") && !traces.contains("10.77.0.1:"), "{traces}");
    let old_admin = "brickyard status --cred admin.cred";
    has(&hosts.refusal("server1", old_admin)?, "revoked")?;

    // The fstab and the `--join` of this host have named only the first server.
    let stop = "systemctl stop brickyard-{agent,node,brick@disk1} /mnt/brickyard";
    let start = "systemctl start brickyard-brick@disk1 /mnt/brickyard brickyard-{node,agent}";
    hosts.sh("server4", &format!("grep '^10.77.0.1:7000:/ ' /etc/fstab; {stop}; {start}; {READ}"))?;

    let refusal = hosts.refusal("server4", "brickyard leave")?;
    hosts.sh("server3", refusal.split('`').nth(1).unwrap_or("false"))?;
    let output = hosts.sh("server4", "brickyard leave")?;
    hosts.sh("server4", "! ls brickyard/disk1 | grep -v '^removed-brick-\\|^lost+found'")?;
    hosts.sh("server3", output.split_once("on a server: ").map_or("false", |(_, command)| command))?;
    ensure!(
        hosts.sh("server3", "brickyard credential list | grep server4 | grep -vc revoked || true")? == "0"
    );
    has(&hosts.refusal("server3", "brickyard leave")?, "the data needs this host")?;

    let token = hosts.sh("server3", "brickyard token host")?;
    let restricted = hosts.sh("server3", "brickyard token host --no-admin")?;
    hosts.sh("server1", &format!("brickyard join {restricted} {DISK}; {READ}"))?;
    has(&hosts.sh("server1", &format!("brickyard join {token}"))?, "3 namespace servers")?;
    hosts.sh("server1", "qsub -sync y -b y -q all.q@server1 -wd /mnt/brickyard true")?;
    hosts.until("server1", HEALTH, "\"healthy\"")
}
