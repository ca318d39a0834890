//! Guests that are too slow for continuous integration: `./dev vm --full`.

use anyhow::{Result, ensure};
use brickyard_tests::fleet::{Fleet, WORK};
use brickyard_tests::guests::{NODE, Single, built};

#[test]
#[ignore = "boots Debian, which takes minutes under emulation"]
fn debian_accepts_ssh_with_the_host_key_known_beforehand() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    node.patiently(&format!(
        "brickyard image import '{}' --name debian-ext4-12",
        built("debian.qcow2")?.display()
    ))?;
    node.write(&format!("{WORK}/user-data"), "#cloud-config\nruncmd: ['echo configured >/root/proof']\n")?;
    node.sh("ssh-keygen -q -t ed25519 -N '' -f key")?;
    node.sh("brickyard vm run debian-ext4 --name full --disk 3G --ssh-key key.pub --user-data user-data")?;
    node.sh("brickyard vm known-hosts >known")?;
    node.patiently("brickyard vm exec full --timeout 10m cloud-init status --wait")?;
    let answer = node.patiently(
        "ssh -F none -i key -o BatchMode=yes -o StrictHostKeyChecking=yes -o UserKnownHostsFile=known root@10.200.0.2 \
         'hostname; cat proof; df -BG --output=size / | tail -n 1'",
    )?;
    ensure!(answer.split_whitespace().eq(["full", "configured", "3G"]), "{answer}");
    node.patiently("brickyard vm stop full; brickyard vm delete full")?;
    single.finish()
}

/// The steps of `docs/user/vm-clusters.md`.
#[test]
#[ignore = "runs a whole Brickyard cluster under emulation"]
fn the_manuals_batch_cluster_runs_jobs() -> Result<()> {
    let fleet = Fleet::for_vms(2, "", NODE)?;
    let node = &fleet.nodes[0];
    node.write(&format!("{WORK}/batch.toml"), include_str!("../../../../../docs/examples/batch.toml"))?;
    node.patiently(
        r#"brickyard cluster run batch.toml
        cred=$(brickyard vm exec batch-head-1 cat /srv/brickyard/admin.cred)
        for vm in batch-worker-1 batch-worker-2; do
          brickyard vm exec $vm "set -e; (umask 077; echo '$cred' >/root/cred)
            mkdir -p /work; brickyard mount head:7000:/ /work -o cred=/root/cred
            setsid brickyard agent --root /work/.cluster >/run/agent.log 2>&1 &"
        done"#,
    )?;
    for worker in ["worker-1", "worker-2"] {
        let job = format!(
            "cd /work; until brickyard qhost | grep -q {worker}; do sleep 1; done
             brickyard qsub -cwd -sync y -l h={worker} -o {worker} -b y hostname >&2; cat {worker}"
        );
        ensure!(node.patiently(&format!("brickyard vm exec batch-head-1 '{job}'"))? == worker);
    }
    node.sh("brickyard cluster delete batch")?;
    fleet.finish()
}
