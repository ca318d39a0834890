//! Clusters and labs of VMs on two hosts.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use brickyard_tests::fleet::{Fleet, Node, WORK};
use brickyard_tests::guests::SMALL;

fn finish(fleet: Fleet) -> Result<()> {
    fleet.nodes.iter().try_for_each(Node::until_nothing_is_left)?;
    fleet.finish()
}

#[test]
fn a_head_and_two_workers_reach_each_other_by_name() -> Result<()> {
    let fleet = Fleet::for_vms(2, "", SMALL)?;
    let (node, small) = (&fleet.nodes[0], format!("image = '{SMALL}'\nmemory = '128M'"));
    // A worker fails unless the head has booted before it.
    let file = format!(
        "[role.head]\n{small}\n[role.worker]\n{small}\ncount = 2\norder = 1\non_change = 'ping -c 1 -W 30 head'"
    );
    node.write(&format!("{WORK}/batch.toml"), &file)?;
    let members = node.patiently("brickyard cluster run batch.toml")?;
    ensure!(members.contains("node0") && members.contains("node1"), "{members}");
    let key = node.vm("batch-worker-2")?["host_key"].as_str().unwrap_or("no key").to_owned();
    // Packets of the full size show that the guests' MTU leaves room for VXLAN.
    let check = "for name in head-1 worker-1 worker-2; do ping -qc 1 -W 30 -s 3000 $name || exit; done; cat /etc/ssh/ssh_known_hosts";
    for vm in ["head-1", "worker-1", "worker-2"] {
        let known = node.patiently(&format!("brickyard vm exec batch-{vm} '{check}'"))?;
        ensure!(known.lines().any(|line| line.starts_with("worker-2,") && line.contains(&key)), "{known}");
    }
    node.patiently("brickyard vm stop --force batch-worker-1; brickyard cluster start batch")?;
    let spoofed =
        "ip address add 10.200.0.99/16 dev eth0; ping -c 2 -W 2 -I 10.200.0.99 head || echo dropped";
    ensure!(node.patiently(&format!("brickyard vm exec batch-worker-1 '{spoofed}'"))?.ends_with("dropped"));
    node.sh("brickyard cluster delete batch")?;
    finish(fleet)
}

#[test]
fn a_web_farm_grows_and_shrinks_behind_nginx() -> Result<()> {
    let fleet = Fleet::for_vms(2, "", SMALL)?;
    let node = &fleet.nodes[0];
    node.write(&format!("{WORK}/farm.toml"), include_str!("../../../../../docs/examples/farm.toml"))?;
    node.patiently("brickyard cluster run farm.toml")?;
    let proxy = node.vm("farm-proxy-1")?["interfaces"][0]["address"].clone();
    for (count, answers) in [(2, "web-1 web-2."), (3, "web-1 web-2 web-3."), (1, "web-1.")] {
        node.patiently(&format!("brickyard cluster scale web {count}"))?;
        let upstream =
            node.patiently("brickyard vm exec farm-proxy-1 grep -c 'server 10' /etc/nginx/nginx.conf")?;
        ensure!(upstream == count.to_string(), "{upstream} servers instead of {count}");
        let ask = format!("for _ in 1 2 3 4 5 6; do curl -s --noproxy '*' {proxy}; done | sort -u");
        node.until(&format!("echo answers: $({ask})."), &format!("answers: {answers}"))?;
    }
    ensure!(node.sh("brickyard cluster delete farm")? == "farm-proxy-1: deleted\nfarm-web-1: deleted");
    finish(fleet)
}

#[test]
fn a_cluster_names_who_has_not_reported_in() -> Result<()> {
    let fleet = Fleet::for_vms(1, "", "blank")?;
    let node = &fleet.nodes[0];
    node.write(&format!("{WORK}/mute.toml"), "[role.a]\nimage = 'blank'\nmemory = '64M'\ncount = 5")?;
    ensure!(node.refusal("brickyard cluster run mute.toml")?.contains("no host fits"));
    node.until_nothing_is_left()?;
    let said = node.refusal("sed -i 's/= 5/= 2/' mute.toml; brickyard cluster run mute.toml --timeout 2s")?;
    ensure!(said.contains("not reported in: mute-a-1, mute-a-2"), "{said}");
    node.sh("brickyard cluster delete mute")?;
    finish(fleet)
}

#[test]
fn the_vms_of_a_lab_cannot_reach_each_other() -> Result<()> {
    let fleet = Fleet::for_vms(2, "", SMALL)?;
    let node = &fleet.nodes[0];
    let csv = node.patiently(&format!("brickyard lab create --image {SMALL} --count 3 --memory 128M"))?;
    let seats: Vec<Vec<&str>> = csv.lines().map(|line| line.split(',').collect()).collect();
    ensure!(seats[0] == ["vm", "address", "user", "key_file", "host_key"] && seats.len() == 4, "{csv}");
    let login = |seat: &[&str], key: &str, command: &str| {
        let [vm, address, user, _, host_key] = seat else { return "false".to_owned() };
        format!(
            "brickyard vm exec {vm} true; echo '{address} {host_key}' >known; ssh -F none -i {key} -o IdentitiesOnly=yes \
             -o BatchMode=yes -o StrictHostKeyChecking=yes -o UserKnownHostsFile=known {user}@{address} '{command}'"
        )
    };
    // The first VM has one neighbour on its own host, and one on the other.
    let hosts: Vec<_> =
        seats[1..].iter().map(|seat| Ok(node.vm(seat[0])?["host"].to_string())).collect::<Result<_>>()?;
    ensure!(hosts.iter().collect::<BTreeSet<_>>().len() == 2, "{hosts:?}");
    for seat in &seats[1..] {
        ensure!(node.patiently(&login(seat, seat[3], "hostname"))? == seat[0]);
    }
    for seat in &seats[1..] {
        let others: Vec<_> = seats[1..].iter().filter(|other| *other != seat).map(|other| other[1]).collect();
        let probe = format!(
            "for to in {}; do ping -qc 2 -W 2 $to >/dev/null || echo -n silent.; done; touch /used",
            others.join(" ")
        );
        ensure!(node.patiently(&login(seat, seat[3], &probe))? == "silent.silent.");
    }
    ensure!(
        node.script(&login(&seats[1], seats[2][3], "true"))
            .run()?
            .exited_with(&[255])?
            .error_text()
            .contains("Permission denied")
    );

    node.patiently("brickyard lab reset lab lab-01")?;
    ensure!(node.sh("brickyard lab show")? == csv);
    for (seat, state) in [(&seats[1], "fresh"), (&seats[2], "/used")] {
        ensure!(node.patiently(&login(seat, seat[3], "ls /used 2>/dev/null || echo fresh"))? == state);
    }
    node.sh("brickyard lab delete")?;
    finish(fleet)
}
