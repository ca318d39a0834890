//! `brickyard setup` and `brickyard join`, on hosts that have nothing but the package.

use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::figure;
use brickyard_tests::fresh::{DESPITE_KILLS, Fresh};
use brickyard_tests::page::{Step, steps};
use serde_json::{Value, json};

const DISK: &str = "--disk /dev/sdb --format";
const HEALTH: &str = "brickyard status --json | grep '\"health\"'";

fn token_in(output: &str) -> Option<String> {
    output.split_whitespace().find(|word| word.starts_with("byh1-")).map(str::to_owned)
}

fn has(text: &str, part: &str) -> Result<()> {
    ensure!(text.contains(part), "{part:?} is not in:\n{text}");
    Ok(())
}

#[test]
fn the_first_page_gives_a_cluster_that_survives_its_first_host() -> Result<()> {
    let mut hosts = Fresh::new(3)?;
    hosts.sh("server1", "ssh-keygen -q -t ed25519 -N '' -f ann")?;
    let start = Instant::now();
    let mut token = String::new();
    let mut transcript = String::new();
    for step in steps("getting-started.md")? {
        match step {
            Step::Run(name, line) => {
                let done = hosts.run(&name, &format!("echo {token} | {line}"))?.success()?;
                eprintln!("{name}# {line}\n{}", done.text());
                ensure!(done.stderr.is_empty(), "{line}: {}", done.error_text());
                transcript += &done.text();
                if let Some(printed) = token_in(&done.text()) {
                    token = printed;
                    hosts.sh(
                        &name,
                        "cd /mnt/brickyard; seq 2000000 >early; echo small >inline; sync early inline",
                    )?;
                }
                if line.contains("qsub") {
                    figure::record(
                        "from setup to the end of the first job",
                        start.elapsed().as_secs_f64(),
                        "s",
                    )?;
                }
            }
            Step::Output(text) => {
                text.lines().try_for_each(|line| has(&transcript, &line.replace("TOKEN", &token)))?
            }
            Step::Healthy => hosts.until("server1", HEALTH, "\"healthy\"")?,
            other => bail!("not expected on this page: {other:?}"),
        }
    }
    has(&hosts.sh("server3", "brickyard node exec all -- id -un ann")?, "==> server1,server2,server3\nann")?;
    ensure!(hosts.sh("server2", "qconf -sql")? == "all.q");
    let job_on = |name: &str| {
        format!("su - ann -c 'qsub -sync y -b y -q all.q@{name} -o {name}.out hostname >&2; cat {name}.out'")
    };
    ensure!(hosts.sh("server2", &job_on("server1"))? == "server1");
    hosts.sh("server1", "cd /mnt/brickyard; seq 3000000 >late; sync late")?;

    hosts.power_off("server1")?;
    for name in ["server2", "server3"] {
        hosts.sh(
            name,
            "cd /mnt/brickyard; seq 2000000 | cmp - early; seq 3000000 | cmp - late; grep small inline",
        )?;
        hosts.sh(name, "cd /mnt/brickyard; seq 1000000 >$HOSTNAME; sync $HOSTNAME")?;
        ensure!(hosts.sh(name, &job_on(name))? == name);
        hosts.until(name, HEALTH, "\"degraded\"")?;
        hosts.until(name, "curl -fsS --noproxy '*' http://127.0.0.1:7080/storage", "degraded")?;
    }
    // The first host's line names only itself, and that of the second names the first two.
    hosts.sh("server2", "systemctl stop brickyard-{agent,node,master,dashboard} /mnt/brickyard; mount -a; ls /mnt/brickyard/early")?;
    Ok(())
}

/// Repeats a command until it is no longer killed, and returns its output.
fn despite_kills(hosts: &mut Fresh, name: &str, args: &str) -> Result<String> {
    let plan = hosts.sh(name, &format!("brickyard {args} --dry-run"))?;
    ensure!(token_in(&plan).is_none(), "{plan}");
    hosts.sh(name, "test ! -e /etc/brickyard -a ! -s /etc/fstab -a ! -e /srv/brickyard/namespace; cmp -n 64M /dev/sdb /dev/zero")?;
    hosts.arm_killer(name)?;
    let output = hosts.sh(name, &format!("{DESPITE_KILLS}brickyard {args} </dev/null"))?;
    let tries = hosts.sh(name, "cat tries")?;
    // Functions stand for the other lines. The UUID of a dry run is a new one.
    let programs = ["brickyard ", "systemctl ", "mkfs.ext4 ", "mount /", "rm "];
    let commands = plan.lines().filter(|line| programs.iter().any(|name| line.starts_with(name)));
    for command in commands.filter(|line| !line.contains(" node add ")) {
        has(&tries, command.split(" -U ").next().unwrap_or_default())?;
    }
    Ok(output)
}

/// What the commands have made on the first two hosts, without random IDs.
fn result(hosts: &mut Fresh) -> Result<Value> {
    hosts.until("server1", HEALTH, "\"healthy\"")?;
    let mut all = Vec::new();
    for name in ["server1", "server2"] {
        let made = hosts.sh(
            name,
            "sed 's/^UUID=[^ ]*//' /etc/fstab; grep server /etc/hosts; findmnt -rno TARGET | grep -E '^/(srv|mnt)/brickyard' | sort
             stat -c '%a %n' /etc/brickyard/* /srv/brickyard/*/{,node/}*.cred | grep -v '.new.'
             brickyard node export | cut -d, -f1,3-; qconf -sql; brickyard master status | grep -cE 'active|standby'",
        )?;
        let status: Value = serde_json::from_str(&hosts.sh(name, "brickyard status --json")?)?;
        let bricks = status["bricks"].as_array().context("no bricks")?.iter();
        let bricks: Vec<_> =
            bricks.map(|brick| json!([brick["id"], brick["host"], brick["endpoint"]])).collect();
        let units: Vec<_> = hosts.machine(name)?.services().keys().collect();
        all.push(json!({ "made": made.lines().collect::<Vec<_>>(), "bricks": bricks, "units": units }));
    }
    Ok(all.into())
}

#[test]
fn setup_and_join_are_killed_at_each_step_and_give_the_same_result() -> Result<()> {
    let mut calm = Fresh::new(2)?;
    let first = calm.sh("server1", &format!("brickyard setup {DISK}"))?;
    let token = token_in(&first).context("no token")?;
    let second = calm.sh("server2", &format!("brickyard join {token} {DISK}"))?;
    let expected = result(&mut calm)?;
    eprintln!("{expected:#}");
    calm.sh("server1", &format!("brickyard setup {DISK}; brickyard setup"))?;
    ensure!(calm.sh("server2", &format!("brickyard join {token} {DISK}"))? == second);
    ensure!(calm.sh("server2", "brickyard join --dry-run")? == "systemctl daemon-reload");
    ensure!(result(&mut calm)? == expected, "a second run has changed something");
    ensure!(calm.sh("server2", "findmnt -n -o FSROOT /mnt/brickyard")? == "/bindroot");
    let declined = "sed -i s/,bindroot/,nobindroot/ /etc/fstab; brickyard join --dry-run";
    ensure!(calm.sh("server2", declined)? == "systemctl daemon-reload");
    drop(calm);

    let mut hosts = Fresh::new(2)?;
    let output = despite_kills(&mut hosts, "server1", &format!("setup {DISK}"))?;
    let own_token = token_in(&output).context("no token")?;
    ensure!(output.replace(&own_token, &token) == first, "{output}");
    let only_use = hosts.sh("server1", "brickyard token host --uses 1")?;
    let output = despite_kills(&mut hosts, "server2", &format!("join {only_use} {DISK}"))?;
    ensure!(output == second, "{output}");
    let found = result(&mut hosts)?;
    ensure!(found == expected, "{found:#}");

    has(&hosts.refusal("server2", &format!("brickyard join {token}"))?, "belongs to the cluster")?;
    has(&hosts.refusal("server2", "brickyard setup")?, "has joined the cluster")?;
    has(&hosts.refusal("server2", "brickyard join --mount /mnt/other")?, "leave out --mount")?;
    has(&hosts.refusal("server1", "brickyard setup --address 10.77.0.9")?, "has no address 10.77.0.9")
}

/// The first host has no disk at first, and the cluster is mounted elsewhere.
#[test]
fn hosts_and_disks_are_added_later_but_not_with_a_used_or_expired_token() -> Result<()> {
    let mut hosts = Fresh::new(3)?;
    let mount = "--mount /mnt/data";
    has(&hosts.sh("server1", "brickyard setup")?, "run `brickyard setup` here again")?;
    let expired = hosts.sh("server1", "brickyard token host --ttl 1s; sleep 2")?;
    let used = hosts.sh("server1", "brickyard token host --uses 1")?;
    hosts.sh("server2", &format!("echo {used} >token; brickyard join --token-file token {DISK} {mount}"))?;
    has(&hosts.sh("server1", &format!("brickyard setup {mount}"))?, "filesystem:")?;
    for (token, reason) in [(&used, "used"), (&expired, "expired")] {
        for options in ["", DISK] {
            has(&hosts.refusal("server3", &format!("brickyard join {token} {options}"))?, reason)?;
        }
    }
    hosts.sh("server3", "test ! -s /etc/fstab -a -z \"$(find /etc/brickyard /srv/brickyard -type f)\"; cmp -n 64M /dev/sdb /dev/zero")?;

    let token = hosts.sh("server2", "brickyard token host --no-admin")?;
    let join = format!("brickyard join {token}");
    has(
        &hosts.refusal("server3", &format!("{join} --mount /mnt/other"))?,
        "on /mnt/data: leave out --mount",
    )?;
    has(&hosts.refusal("server3", &format!("hostname server2; {join}"))?, "already has a host server2")?;
    hosts.sh("server3", &format!("hostname server3; {join}; qhost | grep server3"))?;
    let job = "cd /mnt/data; qsub -sync y -cwd -b y -q all.q@server3 -o out hostname >&2; cat out";
    hosts.until("server1", job, "server3")?;
    has(&hosts.refusal("server3", &format!("brickyard join {DISK}"))?, "give a token")?;
    has(&hosts.run("server3", "brickyard status")?.error_text(), "on a host with a namespace server")?;
    has(&hosts.sh("server3", &format!("{join} {DISK}"))?, "2 copies of the data on 2 hosts")?;
    hosts.sh("server3", "test ! -e /srv/brickyard/namespace")?;

    has(
        &hosts.sh("server2", "mkdir brickyard/more; brickyard join --disk brickyard/more")?,
        "10.77.0.2:7101",
    )?;
    has(&hosts.sh("server1", &format!("brickyard setup {DISK}"))?, "2 copies of the data on 3 hosts")?;
    hosts.until("server1", HEALTH, "\"healthy\"")
}

#[test]
fn servers_that_join_at_once_give_three_namespace_servers() -> Result<()> {
    let mut hosts = Fresh::new(5)?;
    hosts.sh("server1", &format!("brickyard setup {DISK}"))?;
    let token = hosts.sh("server1", "brickyard token host --uses 3")?;
    let mistake = format!("brickyard setup {DISK}; brickyard leave");
    has(&hosts.refusal("server2", &mistake)?, "`brickyard leave --force`")?;
    hosts.sh("server2", "brickyard leave --force")?;
    for done in
        hosts.run_at_once(&["server2", "server3", "server4"], &format!("brickyard join {token} {DISK}"))?
    {
        done.success()?;
    }
    has(
        &hosts.sh("server1", "brickyard setup")?,
        "3 namespace servers, and keeps 2 copies of the data on 4 hosts",
    )?;

    // A host that is switched off keeps its name.
    hosts.sh(
        "server1",
        "brickyard node add absent --mac 02:00:00:00:00:99 --address 10.77.0.99 --group workers",
    )?;
    let token = hosts.sh("server1", "brickyard token host --no-admin")?;
    has(&hosts.refusal("server5", &format!("hostname absent; brickyard join {token}"))?, "at 10.77.0.99")?;
    hosts.sh("server5", "brickyard leave")?;
    let nodes = hosts.sh("server1", "brickyard node list")?;
    ["absent", "server2", "server3", "server4"].iter().try_for_each(|name| has(&nodes, name))
}
