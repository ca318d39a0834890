//! What a small cluster says that it lacks, and the findings that only time brings.

use anyhow::{Result, ensure};
use brickyard_tests::fresh::Fresh;
use serde_json::Value;

use super::same;

fn status(hosts: &mut Fresh) -> Result<Value> {
    Ok(serde_json::from_str(&hosts.sh("server1", "brickyard status --json")?)?)
}

/// Waits until the findings have these names.
fn until_findings(hosts: &mut Fresh, names: &str) -> Result<()> {
    let script = "brickyard status --json | sed -n '/^  \"findings\": \\[$/,/^  \\]/p' | grep '\"id\"' | cut -d'\"' -f4 | sort | xargs";
    hosts.until("server1", &format!("echo \"<$({script})>\""), &format!("<{names}>"))
}

#[test]
fn data_gets_its_second_copy_with_the_second_disk() -> Result<()> {
    let mut hosts = Fresh::new(3)?;
    hosts.set_up()?;
    hosts.sh("server1", "seq 500000 >/mnt/brickyard/early; sync /mnt/brickyard/early")?;
    until_findings(&mut hosts, "no_redundancy:data no_redundancy:master no_redundancy:namespace")?;
    same(status(&mut hosts)?["verdict"].as_str().unwrap_or_default(), "at_risk")?;
    hosts.run("server1", "brickyard health")?.exited_with(&[1])?;
    hosts.sh("server1", "brickyard accept no_redundancy")?;
    hosts.until("server1", "brickyard health", "BRICKYARD OK")?;

    hosts.join("server2")?;
    until_findings(&mut hosts, "no_redundancy:namespace")?;
    ensure!(status(&mut hosts)?["survives"]["hosts"] == 0);
    hosts.join("server3")?;
    hosts.until("server1", "brickyard status", "the cluster survives the loss of 1 disk or 1 machine")?;
    until_findings(&mut hosts, "")?;
    hosts.power_off("server1")?;
    hosts.sh("server3", "seq 500000 | cmp - /mnt/brickyard/early").map(drop)
}

#[test]
fn a_chosen_single_copy_stays_and_is_named() -> Result<()> {
    let mut hosts = Fresh::new(2)?;
    hosts.set_up()?;
    hosts.sh("server1", "brickyard pool set default --copies 1")?;
    hosts.join("server2")?;
    hosts.until("server1", "brickyard status", "brickyard pool set default --copies 2")?;
    hosts.sh("server1", "brickyard accept no_redundancy:data")?;
    until_findings(&mut hosts, "no_redundancy:namespace")?;
    same(
        status(&mut hosts)?["accepted"][0]["message"].as_str().unwrap_or_default(),
        "the data has one copy, so the loss of a disk loses files",
    )?;
    for (wrong, cause) in [
        ("brick_dead", "is not a kind"),
        ("replicas_missing", "cannot be accepted"),
        ("--end metric", "is not accepted"),
    ] {
        let refusal = hosts.refusal("server1", &format!("brickyard accept {wrong}"))?;
        ensure!(refusal.contains(cause), "{refusal}");
    }
    hosts.sh("server1", "brickyard accept --end no_redundancy; brickyard pool set default --copies 2")?;
    hosts.until("server1", "brickyard pool list --json | grep '\"copies\"'", "2")?;
    until_findings(&mut hosts, "no_redundancy:namespace")
}

#[test]
fn a_late_backup_is_named_until_its_remedy_has_run() -> Result<()> {
    let mut hosts = Fresh::installed(1, 0)?;
    hosts.sh("server1", "brickyard accept no_redundancy; mkdir '/mnt/brickyard/my files'; echo old >'/mnt/brickyard/my files/a'")?;
    hosts.sh("server1", "brickyard backup '/mnt/brickyard/my files' copy --alert-after 2s")?;
    hosts.until("server1", "brickyard status", "has had no complete run")?;
    let remedies = status(&mut hosts)?["findings"][0]["remedies"].clone();
    let [again, forget] = [0, 1].map(|place| remedies[place]["command"].as_str().unwrap_or_default());
    hosts.sh("server1", &format!("echo new >'/mnt/brickyard/my files/a'; cd /; {again}"))?;
    same(&hosts.sh("server1", "cat copy/current/a")?, "new")?;
    hosts.sh("server1", forget)?;
    until_findings(&mut hosts, "")
}

#[test]
fn stopped_daemons_and_a_lost_quorum_are_named() -> Result<()> {
    let mut hosts = Fresh::installed(2, 0)?;
    hosts.sh("server1", "brickyard accept no_redundancy")?;
    // Nagios runs its plugins as an ordinary user.
    let as_user = "setpriv --reuid nobody --regid nogroup --clear-groups brickyard health hosts";
    hosts.until("server1", as_user, "2 hosts up")?;
    hosts.sh("server2", "systemctl stop brickyard-node")?;
    until_findings(&mut hosts, "not_running:server2:node")?;
    hosts.until("server1", as_user, "the node daemon on server2 does not run")?;
    hosts.run_at_once(
        &["server1", "server2"],
        "systemctl start brickyard-node; systemctl stop brickyard-agent",
    )?;
    hosts.sh("server1", "brickyard accept not_running; qsub -b y -w n true")?;
    hosts.until("server1", "brickyard status", "critical: jobs wait, and no host is up")?;

    hosts.sh("server2", "systemctl stop brickyard-namespace")?;
    hosts.until("server1", "brickyard status --json", "systemctl restart brickyard-namespace")?;
    let text = hosts.run("server1", "brickyard status")?.exited_with(&[1])?.text();
    ensure!(text.starts_with("DATA UNAVAILABLE: the namespace is down: no quorum"), "{text}");
    Ok(())
}

#[test]
fn one_host_of_up_has_accepted_what_it_lacks() -> Result<()> {
    let cluster = brickyard_tests::Cluster::start(brickyard_tests::Options::default())?;
    let is_healthy = || Ok(cluster.status_json()?["verdict"] == "healthy");
    brickyard_tests::wait::until_true("the verdict is healthy", brickyard_tests::fresh::LIMIT, is_healthy)?;
    ensure!(cluster.status_json()?["accepted"][0]["kind"] == "no_redundancy");
    cluster.finish()
}
