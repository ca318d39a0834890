//! `brickyard health` and the alerts, while parts of a cluster fail.

use anyhow::{Result, ensure};
use brickyard_tests::expected::LOST_WRITES;
use brickyard_tests::fleet::{ALERTS, Fleet, LIMIT};
use brickyard_tests::hosts::Process;
use brickyard_tests::inbox::{DESTINATIONS, Inbox};
use brickyard_tests::{HostCluster, Run, Shape, wait};
use rustix::process::Signal;

use crate::slow::namespace::clocks::FakeClock;

/// A cluster with a dashboard on its first machine.
struct Watched {
    dashboard: Process,
    inbox: Inbox,
    fleet: Fleet,
}

impl Watched {
    fn start(storage: HostCluster, machines: usize, rules: &str) -> Result<Watched> {
        let (mut fleet, all) = (Fleet::on(storage, &vec!["ha"; machines])?, Vec::from_iter(0..machines));
        fleet.start_masters(&Vec::from_iter((0..machines).rev()), "host_timeout = '15s'")?;
        fleet.start_agents(&all)?;
        fleet.accept_its_size()?;
        let inbox = Inbox::beside(fleet.nodes[0].mount.pid()?)?;
        let watched =
            Watched { dashboard: fleet.start_dashboard(0, &format!("{DESTINATIONS}{rules}"))?, inbox, fleet };
        watched.until_health("", 0, "BRICKYARD OK - ")?;
        Ok(watched)
    }

    /// Waits until `health` exits with a code, and prints one line with performance data that contains `text`.
    fn until_health(&self, args: &str, code: i32, text: &str) -> Result<()> {
        let script =
            format!("brickyard health {args} {} --rules {ALERTS}/alerts.toml", self.fleet.credential());
        let mut last = String::new();
        let found = wait::until_true(&format!("health {args} exits with {code} and {text:?}"), LIMIT, || {
            // Its working directory is not on the mount, which may hang.
            let done = self.fleet.nodes[0].machine.run("sh").args(["-c", &script]).limit(LIMIT).run()?;
            last = done.text();
            ensure!(last.lines().count() == 1 && last.contains(" | problems="), "{last:?}");
            Ok(done.status.code() == Some(code) && last.contains(text))
        });
        found.map_err(|error| error.context(last))
    }

    fn finish(mut self) -> Result<()> {
        self.dashboard.stop()?;
        self.inbox.expect_nothing()?;
        self.fleet.finish()
    }
}

#[test]
fn a_dead_brick_and_a_lost_quorum_give_one_message_at_each_end() -> Result<()> {
    let mut storage = HostCluster::prepare_with_bricks(Fleet::SHAPE)?;
    (1..3).try_for_each(|number| storage.add_member(number))?;
    let mut w = Watched::start(storage, 1, "")?;

    w.fleet.storage.bricks[1].kill9()?;
    w.inbox.expect("firing", "brick_down:1", "WARNING: brick 1 on host")?;
    w.until_health("", 1, "WARNING - brick 1 on host")?;
    w.until_health("storage", 1, "bricks=2 bricks_up=1")?;
    w.until_health("namespace", 0, "NAMESPACE OK - 3 namespace servers up")?;
    // The next dashboard knows what this one has sent.
    w.dashboard.stop()?;
    w.dashboard.start()?;
    w.fleet.nodes[0].until("brickyard alert list", "brick_down:1  warning")?;
    w.fleet.storage.bricks[1].start()?;
    w.inbox.expect("resolved", "brick_down:1", "RESOLVED: brick 1 on host")?;
    w.until_health("", 0, "2 bricks up")?;

    w.fleet.storage.members.iter_mut().try_for_each(Process::kill9)?;
    w.inbox.expect("firing", "namespace_down", "CRITICAL: the namespace is down")?;
    w.until_health("namespace", 2, "CRITICAL - the namespace is down: no quorum, 1 of 3 servers answer")?;
    w.until_health("", 2, "the namespace is down")?;
    let page = w.fleet.nodes[0].machine.run("curl").args(["-s", "127.0.0.1:7080/storage"]).ok()?.text();
    ensure!(page.contains("The namespace is down") && page.contains("Bricks up"), "{page}");
    ensure!(
        w.fleet.nodes[0]
            .machine
            .run("brickyard")
            .args(["alert", "list"])
            .ok()?
            .text()
            .contains("namespace_down  critical")
    );
    w.fleet.storage.members.iter_mut().try_for_each(|member| member.spawn().map(drop))?;
    w.inbox.expect("resolved", "namespace_down", "RESOLVED: the namespace is down")?;
    // As systemd would: a master that has lost its lock exits.
    let master = &mut w.fleet.nodes[0].master;
    master.kill9()?;
    master.spawn()?;
    w.until_health("", 0, "BRICKYARD OK - ")?;
    w.finish()
}

#[test]
fn failovers_metrics_and_a_hung_mount_are_announced() -> Result<()> {
    let rules = "rule.metric.after = '0s'\nrule.mount_down.after = '15s'\n[[metric]]\nname = '<script>\"x\"'\nabove = 5\nseverity = 'critical'\n";
    let mut w = Watched::start(HostCluster::prepare_with_bricks(Fleet::SHAPE)?, 2, rules)?;
    let node = &w.fleet.nodes[0];
    node.sh(r#"brickyard metric set '<script>"x"' 9 --units "'V'""#)?;
    w.inbox.expect(
        "firing",
        "metric:node0:<script>\"x\"",
        "CRITICAL: <script>\"x\" on node0 is 9 'V', above 5 'V'",
    )?;
    w.until_health("hosts", 2, "hosts_up=2 hosts_down=0")?;
    node.sh(r#"brickyard metric unset '<script>"x"'"#)?;
    w.inbox.expect("resolved", "metric:node0:<script>\"x\"", "RESOLVED: <script>")?;

    ensure!(node.refusal("brickyard alert silence host_dead")?.contains("is not a kind of alert"));
    node.sh("brickyard alert silence '*:node1' --for 1h --comment 'new disk'")?;
    w.fleet.nodes[1].crash()?;
    w.inbox.expect("firing", "master_failover", "WARNING: the master has moved from node1 to node0")?;
    let node = &w.fleet.nodes[0];
    ensure!(node.until("brickyard alert list", "warning (silenced)")?.contains("new disk"));
    w.until_health("hosts", 1, "HOSTS WARNING - the host node1 is down")?;
    w.inbox.expect_nothing()?;
    node.sh("brickyard alert silence '*:node1' --end")?;
    w.inbox.expect("firing", "host_down:node1", "WARNING: the host node1 is down")?;

    node.mount.signal(Signal::STOP)?;
    w.until_health("scheduler -t 2", 2, "SCHEDULER CRITICAL - the mount gives no answer within 2 s")?;
    w.until_health("storage", 0, "STORAGE OK")?;
    w.inbox.expect("firing", "mount_down", "CRITICAL: the control directory cannot be read")?;
    w.fleet.nodes[0].mount.signal(Signal::CONT)?;
    w.inbox.expect("resolved", "mount_down", "RESOLVED: ")?;
    w.dashboard.stop()
}

#[test]
fn a_mirror_runs_as_a_service_and_late_snapshots_raise_alerts() -> Result<()> {
    let mut storage = HostCluster::prepare_with_bricks(Shape { bricks: 1, replicas: 1 })?;
    let file = storage.workshop().path().join("clock");
    let clock = FakeClock::give(&mut storage.namespace, file, 0)?;
    storage.namespace.stop()?;
    storage.namespace.start()?;
    storage.start_mount()?;
    let rules = "[rule]\nmirror_lag.after = '0s'\nsnapshot_late.after = '0s'\nclock_skew.enabled = false\n";
    let w = Watched::start(storage, 1, rules)?;
    let node = &w.fleet.nodes[0];
    node.sh(r#"mkdir home copy; brickyard volume create home; brickyard volume create copy; echo first > home/file
        echo "command = ['brickyard', 'mirror', '$PWD/home', '$PWD/copy', '--every', '10s']" > /var/lib/mirror.toml
        brickyard service add /var/lib/mirror.toml"#)?;
    node.until("cat copy/.snapshots/*Z-????????/file", "first")?;
    node.sh("echo second > home/file")?;
    node.until("cat copy/.snapshots/*Z-????????/file", "second")?;
    node.until("brickyard snapshot list copy", "mirror:mirror:target@3600")?;
    node.sh("brickyard service remove mirror")?;

    node.until("brickyard mirror home copy --alert-after 1s", "examined")?;
    // Each volume has an alert, and the two need not begin in the same second.
    node.until("brickyard alert list | grep -c '^mirror_lag:/work/'", "2")?;
    node.sh("brickyard mirror home copy --alert-after 0s")?;
    node.until("brickyard alert list | grep -c '^mirror_lag'", "0")?;

    // No snapshot is taken while a writer is partitioned.
    let (storage, log) = (&w.fleet.storage, w.fleet.storage.mountpoint().join("work/home/log"));
    node.sh("brickyard snapshot schedule home minutely=2")?;
    node.until("ls home/.snapshots", "minutely-")?;
    let writer = Run::sh("while :; do echo line; sleep 0.05; done >> $LOG").env("LOG", &log).start()?;
    wait::until_true("the writer writes", LIMIT, || Ok(log.metadata().is_ok_and(|meta| meta.len() > 0)))?;
    storage.client().cut()?;
    clock.set(600)?;
    let listed = node.until("brickyard alert list", "snapshot_late:/work/home");
    storage.client().heal()?;
    drop(writer);
    listed?;
    node.until("brickyard alert list | grep -c '^snapshot_late'", "0")?;
    let Watched { mut dashboard, mut fleet, .. } = w;
    dashboard.stop()?;
    fleet.storage.allow_logs(&[LOST_WRITES]);
    fleet.finish()
}
