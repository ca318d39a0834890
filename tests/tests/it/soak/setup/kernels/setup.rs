//! `setup` and `join` on two guests with the package and an empty disk each, and a reboot of both. The second encrypts its disk.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::Workshop;
use brickyard_tests::netns::World;
use brickyard_tests::wait;

use super::stock::{LIMIT, NAME, Stock};

const LINUX: &str = "6.1";
const OTHER: &str = "other";
const MARK: &str = "the-content-of-a-file";
const UNITS: &str = "brickyard-{namespace,brick@disk1,master,node,agent,dashboard}";
const DASHBOARD: &str = r#"exec 3<>/dev/tcp/127.0.0.1/7080
    printf 'GET / HTTP/1.0\r\nHost: 127.0.0.1:7080\r\n\r\n' >&3; cat <&3"#;
const LOGS: &str = "cat /etc/fstab; systemctl --failed; systemctl list-jobs
    journalctl --boot --no-pager --lines 80 --unit '*brickyard*'; tail /var/log/brickyard/*";

#[test]
#[ignore = "boots two Debian guests twice under emulation: ./dev test --kernels"]
fn two_hosts_are_set_up_and_return_after_a_reboot() -> Result<()> {
    let workshop = Workshop::new()?;
    let mut world = World::new()?;
    let mut guests =
        [Stock::new(world.host()?, workshop.dir(NAME)?)?, Stock::new(world.host()?, workshop.dir(OTHER)?)?];
    run(&mut guests).inspect_err(|_| {
        for guest in &guests {
            let logs = guest.script(LOGS).limit(Duration::from_secs(120)).run();
            eprintln!("-- logs:\n{}", logs.map_or_else(|error| format!("{error:#}"), |done| done.text()));
        }
    })
}

fn run(guests: &mut [Stock; 2]) -> Result<()> {
    let began = Instant::now();
    let say = |text: &str| eprintln!("{:5} s  {text}", began.elapsed().as_secs());
    guests.iter_mut().try_for_each(Stock::add_data_disk)?;
    let [first, second] = &mut *guests;
    second.boot(LINUX)?;
    second.rename(OTHER, "10.77.0.241")?;
    first.switch_on(LINUX)?;
    second.install()?;
    first.until_booted(LINUX)?;
    first.install()?;
    say(&format!("installed; for a shell, run: {}", first.enter().join(" ".as_ref()).display()));

    let refused = first.script("brickyard setup --disk /dev/vda --format").run()?.exited_with(&[1])?;
    ensure!(refused.error_text().contains("in use"), "{}", refused.error_text());
    let printed = first.sh("brickyard setup --disk /dev/vdc --format")?;
    say(&printed);
    let join =
        printed.lines().find(|line| line.trim().starts_with("brickyard join ")).context("no command")?;
    let token = printed.split_whitespace().find(|word| word.starts_with("byh1-")).context("no token")?;
    say(&second.sh(&format!("echo {token} | {}", join.replace("DEVICE", "/dev/vdc --encrypt")))?);
    second.sh("brickyard user add ann")?;
    everything_works(guests, "before")?;
    let marked = format!("head -c 4M <(yes {MARK}) >/mnt/brickyard/marked; sync /mnt/brickyard/marked; sync");
    guests[0].sh(&marked)?;
    say("the cluster works");

    guests.iter().try_for_each(Stock::begin_shutdown)?;
    guests.iter_mut().try_for_each(Stock::until_off)?;
    say("both hosts are off");
    guests.iter_mut().try_for_each(|guest| guest.switch_on(LINUX))?;
    for guest in guests.iter_mut() {
        guest.until_booted(LINUX)?;
        let journal = guest.sh("journalctl --no-pager --output cat _PID=1")?;
        ensure!(!journal.contains("ordering cycle"), "{journal}");
    }
    everything_works(guests, "after")?;
    let kept = guests[1].sh(&format!("cat ~ann/before-{NAME}"))?;
    ensure!(kept == format!("ann on {NAME}"), "{kept}");
    say("the cluster works after the reboot");
    let finds =
        |guest: &Stock, device: &str| guest.sh(&format!("grep -qazF {MARK} {device} && echo yes || echo $?"));
    let found = [
        finds(&guests[0], "/dev/vdc")?,
        finds(&guests[1], "/dev/mapper/brickyard-*")?,
        finds(&guests[1], "/dev/vdc")?,
    ];
    ensure!(
        found == ["yes", "yes", "1"],
        "a file's content on the plain disk, the mapping and the encrypted disk: {found:?}"
    );

    let fstab = guests[0].sh("cat /etc/fstab")?;
    guests[0].sh("brickyard setup --disk /dev/vdc --format")?;
    ensure!(guests[0].sh("cat /etc/fstab")? == fstab, "a second run has changed fstab");
    guests.iter_mut().try_for_each(Stock::cut_power)
}

/// The user submits a job on each host, which runs on the other one.
fn everything_works(guests: &[Stock; 2], when: &str) -> Result<()> {
    for guest in guests {
        until_it_succeeds(
            guest,
            &format!("for unit in {UNITS}; do systemctl is-active $unit; done; id ann"),
        )?;
        let below = guest.sh("lsblk --inverse --list --output NAME $(findmnt --noheadings --output SOURCE /srv/brickyard/disk1)")?;
        ensure!(below.ends_with("vdc"), "the brick is on {below}");
        let page = guest.sh(DASHBOARD)?;
        ensure!(page.contains(" 200 OK") && page.contains("Brickyard"), "{page}");
        // Two dashboards can saturate an emulated core with their polling. The next boot starts this one again.
        guest.sh("systemctl stop brickyard-dashboard")?;
    }
    for (guest, host) in guests.iter().zip([OTHER, NAME]) {
        let job = format!(
            "brickyard qsub -sync y -l hostname={host} -o {when}-{host} -b y 'echo $USER on $HOSTNAME'"
        );
        guest.script("runuser --login ann").stdin(job).ok()?;
        let output = guest.sh(&format!("cat ~ann/{when}-{host}"))?;
        ensure!(output == format!("ann on {host}"), "{output}");
    }
    guests.iter().try_for_each(|guest| until_it_succeeds(guest, "brickyard status | grep -w healthy"))
}

fn until_it_succeeds(guest: &Stock, script: &str) -> Result<()> {
    wait::until_true(script, LIMIT, || {
        let succeeds = guest.script(script).run()?.success().is_ok();
        if !succeeds {
            // Each poll makes work for the guest.
            std::thread::sleep(Duration::from_secs(3));
        }
        Ok(succeeds)
    })
}
