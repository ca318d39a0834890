//! What happens at a site, and what an administrator can know of it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::hardware::Speed;
use brickyard_tests::rot::flip_in;
use rustix::process::Signal;

use super::site::{MACHINES, SERVERS, Site};

const MINUTE: Duration = Duration::from_secs(60);
const SETTINGS: &str = "/mnt/brickyard/.cluster/config/scheduler.toml";
const MISTAKE: &str = "no such line";
const DATA_DIR: &str = "$(findmnt -no TARGET --source /dev/sdb | tail -n 1)";

#[derive(Debug, Clone, Copy)]
pub enum Event {
    DiskDies,
    DiskRots,
    DiskSlows,
    DiskFills,
    HostLosesPower,
    HostHangs,
    HostIsCutOff,
    HostIsRenamed,
    HostIsRenumbered,
    HostIsReinstalled,
    HostIsRemoved,
    BrickHangs,
    NamespaceHangs,
    MasterHangs,
    AgentHangs,
    MountHangs,
    JobTakesMemory,
    JobTakesScratch,
    JobTakesQuota,
    RoomLosesPower,
    SystemDiskFills,
    LinkFails,
    AgentIsStopped,
    NodeDaemonIsStopped,
    RepairsArePaused,
    SettingIsMistyped,
}

/// A remedy that applies, with the manual work that its advice asks for.
pub struct Step {
    /// The start of the kind of its finding.
    pub kind: &'static str,
    /// A part of the advice.
    pub advice: &'static str,
    pub before: fn(&mut Site, &'static str) -> Result<()>,
    /// It gets the command's output.
    pub after: fn(&mut Site, &'static str, &str) -> Result<()>,
}

impl Step {
    fn new(advice: &'static str) -> Step {
        Step::with(advice, |_, _| Ok(()))
    }

    fn with(advice: &'static str, before: fn(&mut Site, &'static str) -> Result<()>) -> Step {
        Step { kind: "", advice, before, after: |_, _, _| Ok(()) }
    }
}

/// The result of an event.
pub struct Trouble {
    /// The kinds of finding that must appear.
    pub named: Vec<&'static str>,
    pub named_within: Duration,
    /// Those that are true if they appear.
    pub possible: Vec<&'static str>,
    pub is_everywhere: bool,
    pub steps: Vec<Step>,
}

impl Trouble {
    fn new(named: &[&'static str], steps: impl IntoIterator<Item = Step>) -> Trouble {
        Trouble {
            named: named.to_vec(),
            named_within: MINUTE,
            possible: Vec::new(),
            is_everywhere: false,
            steps: steps.into_iter().collect(),
        }
    }

    fn none() -> Trouble {
        Trouble::new(&[], [])
    }

    /// The findings of a machine that does not answer.
    pub fn of_silent_host(machine: &str) -> &'static [&'static str] {
        if is_server(machine) {
            &["host_down", "brick_down", "namespace_server_down"]
        } else {
            &["host_down"]
        }
    }
}

fn is_server(machine: &str) -> bool {
    MACHINES[..SERVERS].contains(&machine)
}

fn reset(site: &mut Site, machine: &'static str) -> Result<()> {
    site.hosts.crash(machine)?;
    site.hosts.boot(machine)
}

/// Stops the process of a unit.
fn hang(
    site: &mut Site,
    machine: &str,
    unit: &str,
    kind: &'static str,
    advice: &'static str,
) -> Result<Trouble> {
    site.hosts.sh(machine, &format!("systemctl kill --signal=STOP '{unit}'"))?;
    Ok(Trouble::new(&[kind], [Step::new(advice)]))
}

/// The command that fills the working directory's disk, but for some MiB.
fn fill_with_core(left_mib: u64) -> String {
    format!("fallocate -l $(($(df --output=avail . | tail -n 1) - {left_mib} * 1024))K core")
}

fn firewall(site: &Site, machine: &str, command: &str) -> Result<()> {
    site.hosts.machine(machine)?.host().run("nft").arg(command).ok().map(drop)
}

/// Cuts the link between the two servers that do not lead. A server that cannot reach the leader counts as down instead.
fn part_followers(site: &mut Site, desk: &str) -> Result<()> {
    let address = site.hosts.sh(desk, "brickyard namespace list | grep -w leads | grep -o '10[.][0-9.]*'")?;
    let leader = site.machine_of(&address).context("no server leads")?;
    let one = site.pick(&MACHINES[..SERVERS], &[leader])?;
    let other = site.pick(&MACHINES[..SERVERS], &[leader, one])?;
    let rule = format!("type filter hook input priority 0; ip saddr {} drop;", site.address_of(other));
    firewall(site, one, &format!("table ip apart {{ chain in {{ {rule} }}; }}"))
}

fn correct(site: &mut Site, machine: &str, _shown: &str) -> Result<()> {
    site.hosts.sh(machine, &format!("sed -i '/{MISTAKE}/d' {SETTINGS}")).map(drop)
}

/// Deletes the largest file in the output of `du`.
fn delete_largest(site: &mut Site, machine: &str, listed: &str) -> Result<()> {
    let mut paths = listed.lines().rev().filter_map(|line| line.split('\t').nth(1));
    let host = site.hosts.machine(machine)?;
    let file = paths.find(|path| host.path(path).is_file()).context("no file is listed")?;
    ensure!(file.ends_with("/core"), "the file of the other program is not the largest:\n{listed}");
    Ok(std::fs::remove_file(host.path(file))?)
}

/// Users read the flipped bits. The scrub that a week would bring is started at once.
fn rot(site: &mut Site, server: &str, desk: &str) -> Result<Trouble> {
    site.hosts.sh_as(
        desk,
        "ann",
        "for n in $(seq 12); do seq -f 'rotten %g' 20000 >rot$n; done; sync rot*",
    )?;
    let dir = site.hosts.sh(server, &format!("echo {DATA_DIR}"))?;
    ensure!(
        flip_in(&site.hosts.machine(server)?.path(&dir), b"rotten 12345\n")? > 0,
        "{dir} has none of the data"
    );
    site.hosts.sh_as(server, "ann", "for n in $(seq 6); do seq -f 'rotten %g' 20000 | cmp - rot$n; done")?;
    site.hosts.sh(desk, "brickyard brick scrub --wait")?;
    site.hosts.sh_as(
        server,
        "ann",
        "for n in $(seq 12); do seq -f 'rotten %g' 20000 | cmp - rot$n; done; rm rot*",
    )?;
    Ok(Trouble::none())
}

fn remove(site: &mut Site, machine: &'static str) -> Result<Trouble> {
    site.hosts.power_off(machine)?;
    let remove = Step::new("If it is lost for good");
    let steps = if is_server(machine) {
        let buy =
            |site: &mut Site, machine| site.install_system(machine).and_then(|()| site.swap_disk(machine));
        vec![remove, Step::with("Add a server", buy)]
    } else {
        // The cluster lacks nothing, so the site adds a host of its own accord.
        let buy = |site: &mut Site, machine, _: &str| {
            site.install_system(machine).and_then(|()| site.hosts.join(machine))
        };
        vec![Step { after: buy, ..remove }]
    };
    Ok(Trouble::new(Trouble::of_silent_host(machine), steps))
}

/// Runs a job that must fail.
fn greedy_job(site: &mut Site, machine: &str, user: &str, options: &str, script: &str) -> Result<Trouble> {
    let submit =
        format!("brickyard sbatch -W -o /dev/null -w {} {options} --wrap '{script}'", site.name_of(machine));
    let ended = site.hosts.run_as(machine, user, &submit)?;
    ensure!(
        ended.text().contains("Submitted") && !ended.status.success(),
        "{}{}",
        ended.text(),
        ended.error_text()
    );
    Ok(Trouble::none())
}

impl Event {
    pub const ALL: [Event; 26] = {
        use Event::*;
        [
            DiskDies,
            DiskRots,
            DiskSlows,
            DiskFills,
            HostLosesPower,
            HostHangs,
            HostIsCutOff,
            HostIsRenamed,
            HostIsRenumbered,
            HostIsReinstalled,
            HostIsRemoved,
            BrickHangs,
            NamespaceHangs,
            MasterHangs,
            AgentHangs,
            MountHangs,
            JobTakesMemory,
            JobTakesScratch,
            JobTakesQuota,
            RoomLosesPower,
            SystemDiskFills,
            LinkFails,
            AgentIsStopped,
            NodeDaemonIsStopped,
            RepairsArePaused,
            SettingIsMistyped,
        ]
    };

    pub fn named(name: &str) -> Result<Event> {
        Event::ALL
            .into_iter()
            .find(|event| format!("{event:?}") == name)
            .with_context(|| format!("{name} is no event"))
    }

    /// The machines to which it can happen.
    pub fn candidates(self) -> &'static [&'static str] {
        use Event::*;
        match self {
            DiskDies | DiskRots | SystemDiskFills | LinkFails | DiskSlows | DiskFills | BrickHangs
            | NamespaceHangs | MasterHangs => &MACHINES[..SERVERS],
            _ => &MACHINES,
        }
    }

    /// `desk` is a server other than `machine`.
    pub fn happen(self, site: &mut Site, machine: &'static str, desk: &str) -> Result<Trouble> {
        let silent = |step| Trouble::new(Trouble::of_silent_host(machine), [step]);
        Ok(match self {
            Event::DiskDies => {
                site.disks[machine].kill();
                Trouble::new(&["brick_down"], [Step::with("If its disk has failed", Site::swap_disk)])
            }
            Event::DiskRots => rot(site, machine, desk)?,
            Event::DiskSlows => {
                site.disks[machine]
                    .set_speed(Speed { seek: Duration::from_millis(500), bytes_per_second: 200_000 });
                let steps = [Step::new("Ask whether"), Step::with("its disk stays slow", Site::swap_disk)];
                // A disk counts as slow after it has been so for a minute.
                Trouble {
                    named_within: 2 * MINUTE,
                    // A master on any server can wait for that disk.
                    is_everywhere: true,
                    possible: vec!["brick_down"],
                    ..Trouble::new(&["brick_slow"], steps)
                }
            }
            Event::DiskFills => {
                site.hosts.sh(machine, &format!("cd {DATA_DIR}; {}", fill_with_core(1)))?;
                let delete = Step { after: delete_largest, ..Step::new("Delete files of other programs") };
                Trouble {
                    possible: vec!["metric", "repair_space_low"],
                    ..Trouble::new(&["space_low"], [delete])
                }
            }
            Event::HostLosesPower => {
                site.hosts.crash(machine)?;
                silent(Step::with("Switch the host on", |site, machine| site.hosts.boot(machine)))
            }
            Event::HostHangs => {
                site.hosts.machine(machine)?.signal_all(Signal::STOP, &[]);
                site.hosts.unplug(machine)?;
                silent(Step::with("reset it", reset))
            }
            Event::HostIsCutOff => {
                site.hosts.unplug(machine)?;
                silent(Step::with("check its link", |site, machine| site.hosts.plug(machine)))
            }
            Event::HostIsRenamed => {
                site.rename(machine)?;
                reset(site, machine)?;
                let possible = Trouble::of_silent_host(machine).to_vec();
                Trouble { possible, ..Trouble::new(&["host_down"], [Step::new("a new name")]) }
            }
            Event::HostIsRenumbered => {
                site.hosts.crash(machine)?;
                site.renumber(machine)?;
                site.hosts.boot(machine)?;
                match is_server(machine) {
                    true => Trouble {
                        possible: vec!["host_down"],
                        ..Trouble::new(
                            &["brick_down", "namespace_server_down"],
                            [Step::new("new name or address")],
                        )
                    },
                    false => Trouble { possible: vec!["host_down"], ..Trouble::none() },
                }
            }
            Event::HostIsReinstalled => {
                site.hosts.power_off(machine)?;
                site.install_system(machine)?;
                silent(Step::new("If it has a new system"))
            }
            Event::HostIsRemoved => remove(site, machine)?,
            Event::BrickHangs => hang(site, machine, "brickyard-brick@*", "brick_down", "Restart the brick")?,
            Event::NamespaceHangs => hang(
                site,
                machine,
                "brickyard-namespace",
                "namespace_server_down",
                "Restart the namespace server",
            )?,
            Event::MasterHangs => {
                hang(site, machine, "brickyard-master", "master_down", "Restart the master")?
            }
            Event::AgentHangs => hang(site, machine, "brickyard-agent", "host_down", "Restart the agent")?,
            Event::MountHangs => hang(site, machine, "/mnt/brickyard", "host_down", "If its mount hangs")?,
            Event::JobTakesMemory => {
                greedy_job(site, machine, "bob", "--mem 50M", "head -c 400M /dev/zero | tail")?
            }
            Event::JobTakesScratch => {
                let fill = "fallocate -l $(($(df --output=avail $TMPDIR | tail -n 1) - 65536))K $TMPDIR/f; sleep 45; false";
                Trouble {
                    possible: vec!["metric", "namespace_space_low"],
                    ..greedy_job(site, machine, "bob", "", fill)?
                }
            }
            Event::JobTakesQuota => {
                site.hosts.sh(desk, "brickyard quota set /mnt/brickyard --user bob --size 150M")?;
                let trouble =
                    greedy_job(site, machine, "bob", "", "dd if=/dev/zero of=greedy bs=1M oflag=dsync")?;
                site.work.goes_on(&mut site.hosts, machine)?;
                site.hosts.sh_as(machine, "bob", "rm greedy")?;
                trouble
            }
            Event::SystemDiskFills => {
                site.hosts.sh(machine, &format!("cd /srv/brickyard; {}", fill_with_core(64)))?;
                let delete = Step {
                    kind: "namespace_space_low",
                    after: delete_largest,
                    ..Step::new("Delete files of other programs")
                };
                Trouble::new(&["namespace_space_low", "metric"], [delete])
            }
            Event::LinkFails => {
                part_followers(site, desk)?;
                let possible = Trouble::of_silent_host(machine).to_vec();
                let open = |site: &mut Site, _| {
                    MACHINES[..SERVERS].iter().try_for_each(|server| firewall(site, server, "flush ruleset"))
                };
                let mend = Step::with("Check the network and the firewalls", open);
                Trouble { possible, is_everywhere: true, ..Trouble::new(&["link_down"], [mend]) }
            }
            Event::AgentIsStopped => {
                site.hosts.sh(machine, "systemctl stop brickyard-agent")?;
                Trouble::new(&["not_running"], [Step::new("Restart the agent")])
            }
            Event::NodeDaemonIsStopped => {
                site.hosts.sh(machine, "systemctl stop brickyard-node")?;
                Trouble::new(&["not_running"], [Step::new("Restart the node daemon")])
            }
            Event::RepairsArePaused => {
                site.hosts.sh(desk, "brickyard brick background pause")?;
                Trouble::new(&["background_paused"], [Step::new("Resume the work")])
            }
            Event::SettingIsMistyped => {
                site.hosts.sh(machine, &format!("echo '{MISTAKE}' >>{SETTINGS}"))?;
                Trouble::new(&["configuration"], [Step { after: correct, ..Step::new("Correct the file") }])
            }
            Event::RoomLosesPower => {
                MACHINES.iter().try_for_each(|machine| site.hosts.crash(machine))?;
                MACHINES.iter().try_for_each(|machine| site.hosts.boot(machine))?;
                let possible =
                    [Trouble::of_silent_host(desk), &["data_unavailable", "mount_down", "namespace_down"]]
                        .concat();
                Trouble { possible, is_everywhere: true, ..Trouble::none() }
            }
        })
    }
}
