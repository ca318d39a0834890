//! The list of events, and those of disks, hosts, daemons and jobs.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::fresh::Init;
use brickyard_tests::hardware::Speed;
use brickyard_tests::status::number;
use rustix::process::Signal;
use serde_json::Value;

use super::data::{self, DATA_DIR};
use super::site::{MACHINES, SERVERS, Site};
use super::trouble::{Step, Trouble, is_server};
use super::{ageing, background, workloads};

const SETTINGS: &str = "/mnt/brickyard/.cluster/config/scheduler.toml";
const MISTAKE: &str = "no such line";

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
    NodeDaemonHangs,
    MountCrashes,
    QuorumIsLost,
    TwoBricksStop,
    AllCopiesRot,
    ClusterFills,
    PrologFails,
    ServiceFails,
    VmCrashes,
    GpuIsLost,
    BackupIsLate,
    MirrorLags,
    ConversionFails,
    RebuildFails,
    MergesStall,
    SnapshotIsLate,
    VmWaits,
    ClockIsWrong,
    ScrubIsLate,
    CredentialAges,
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

/// Another program fills a data disk. The brick keeps the free space within its own files, which can be enough.
fn fill_disk(site: &mut Site, server: &str) -> Result<Trouble> {
    let script = format!(
        "mkdir /mnt/brickyard/bulk; cd /mnt/brickyard/bulk; head -c 30M /dev/zero | tr '\\0' x | split -b 1M; sync x*
        cd {DATA_DIR}; {}; sleep 5; brickyard status --json",
        fill_with_core(1)
    );
    let status: Value = serde_json::from_str(&site.hosts.sh(server, &script)?)?;
    let bricks = status["bricks"].as_array().context("no bricks")?;
    let brick = bricks.iter().find(|brick| brick["host"] == site.name_of(server)).context("no brick")?;
    let trouble = if number(brick, "free_bytes")? * 10 < number(brick, "disk_bytes")? {
        let delete = Step { after: delete_largest, ..Step::new("Delete files of other programs") };
        Trouble::new(&["space_low"], [delete])
    } else {
        site.work.goes_on(&mut site.hosts, server)?;
        site.hosts.sh(server, &format!("rm {DATA_DIR}/core"))?;
        Trouble::none()
    };
    Ok(Trouble { removal: "rm -r /mnt/brickyard/bulk", ..trouble.or(&["space_low", "repair_space_low"]) })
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
    pub const ALL: [Event; 46] = {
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
            NodeDaemonHangs,
            MountCrashes,
            QuorumIsLost,
            TwoBricksStop,
            AllCopiesRot,
            ClusterFills,
            PrologFails,
            ServiceFails,
            VmCrashes,
            GpuIsLost,
            BackupIsLate,
            MirrorLags,
            ConversionFails,
            RebuildFails,
            MergesStall,
            SnapshotIsLate,
            VmWaits,
            ClockIsWrong,
            ScrubIsLate,
            CredentialAges,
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
            // These need an administrator's credential.
            TwoBricksStop | ClusterFills | MirrorLags | ConversionFails | RebuildFails | SnapshotIsLate
            | ScrubIsLate | CredentialAges => &MACHINES[..SERVERS],
            _ => &MACHINES,
        }
    }

    /// The containers of a real systemd have no QEMU, libfaketime or OpenSSL, and cannot be shown a GPU.
    pub fn is_possible(self, init: Init) -> bool {
        use Event::*;
        matches!(init, Init::Played)
            || !matches!(self, VmCrashes | VmWaits | GpuIsLost | ClockIsWrong | CredentialAges)
    }

    /// `desk` is a server other than `machine`.
    pub fn happen(self, site: &mut Site, machine: &'static str, desk: &str) -> Result<Trouble> {
        let silent = |step| Trouble::new(Trouble::of_silent_host(machine), [step]);
        Ok(match self {
            Event::DiskDies => {
                site.disks[machine].kill();
                Trouble::new(&["brick_down"], [Step::with("If its disk has failed", Site::swap_disk)])
            }
            Event::DiskRots => data::one_copy_rots(site, machine, desk)?,
            Event::DiskSlows => {
                site.disks[machine]
                    .set_speed(Speed { seek: Duration::from_millis(500), bytes_per_second: 200_000 });
                let steps = [Step::new("Ask whether"), Step::with("its disk stays slow", Site::swap_disk)];
                Trouble {
                    // A master on any server can wait for that disk.
                    is_everywhere: true,
                    possible: vec!["brick_down"],
                    ..Trouble::new(&["brick_slow"], steps)
                }
            }
            Event::DiskFills => fill_disk(site, machine)?,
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
                let list = Step::of("metric", "Delete files of other programs");
                Trouble::new(&["namespace_space_low", "metric"], [list, delete])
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
            Event::NodeDaemonHangs => {
                hang(site, machine, "brickyard-node", "not_running", "Restart the node daemon")?
            }
            Event::MountCrashes => {
                site.hosts.sh(desk, "systemctl kill --signal=KILL /mnt/brickyard")?;
                Trouble::outage(&["mount_down"], [Step::of("mount_down", "If its mount hangs")])
            }
            Event::QuorumIsLost => data::lose_quorum(site, desk)?,
            Event::TwoBricksStop => data::stop_two_bricks(site, desk)?,
            Event::AllCopiesRot => data::all_copies_rot(site, machine, desk)?,
            Event::ClusterFills => data::fill_cluster(site, machine, desk)?,
            Event::PrologFails => workloads::prolog_fails(site, machine, desk)?,
            Event::ServiceFails => workloads::service_fails(site, machine)?,
            Event::VmCrashes => workloads::vm_crashes(site, machine)?,
            Event::GpuIsLost => workloads::gpu_is_lost(site, machine)?,
            Event::BackupIsLate => workloads::backup_is_late(site, machine)?,
            Event::VmWaits => workloads::vm_waits(site, machine)?,
            Event::ClockIsWrong => workloads::clock_is_wrong(site, machine)?,
            Event::MirrorLags => background::mirror_lags(site, machine)?,
            Event::ConversionFails => background::conversion_fails(site, desk)?,
            Event::RebuildFails => background::rebuild_fails(site, machine, desk)?,
            Event::MergesStall => background::merges_stall(site, desk)?,
            Event::SnapshotIsLate => background::snapshot_is_late(site, desk)?,
            Event::ScrubIsLate => ageing::scrub_is_late(site, machine)?,
            Event::CredentialAges => ageing::credential_ages(site, machine)?,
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
