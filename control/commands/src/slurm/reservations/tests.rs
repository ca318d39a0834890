//! Command lines of `scontrol` on a cluster with three hosts of four slots.

use plan::allocation::{Allocation, Delivery, Share};
use plan::config::settings::InForce;
use plan::{JobId, Record, RunKey};

use super::*;
use crate::slurm::listing::nodes::Usage;

struct Site(tempfile::TempDir);

fn words(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

/// The result, or the words of the refusal.
fn said(result: Result<String, Fault>) -> String {
    result.unwrap_or_else(|fault| match fault {
        Fault::Refused(words) => words.to_owned(),
        Fault::Usage(text) | Fault::Failed(Failure { text, .. }) => text,
    })
}

impl Site {
    fn new() -> Site {
        let site = Site(tempfile::tempdir().unwrap());
        files::layout::create(site.0.path(), &[queue::paths::create]).unwrap();
        let hosts = ["n1", "n2", "n3"].map(|name| format!("[[host]]\nname = '{name}'\nslots = 4\n")).concat();
        for (name, text) in [("hosts.toml", hosts.as_str()), ("users.toml", "[[project]]\nname = 'lab'\n")] {
            let path = site.layout().config().join(name);
            files::publish(&path, text.as_bytes(), 0o644).unwrap();
            files::saved::mark(&path, text.as_bytes());
        }
        site
    }

    fn layout(&self) -> Layout {
        Layout::new(self.0.path())
    }

    fn cluster(&self) -> Cluster {
        load(&self.layout(), InForce::load(&self.layout()).unwrap().settings).unwrap()
    }

    fn create(&self, line: &str) -> String {
        said(add(&self.layout(), &words(&format!("reservation {line}"))))
    }

    fn update(&self, line: &str) -> String {
        said(change(&self.layout(), &words(line)).map(|()| String::new()))
    }

    fn show(&self) -> String {
        let mut out = Vec::new();
        list(&mut out, &self.cluster(), false, None).unwrap();
        String::from_utf8(out).unwrap()
    }
}

#[test]
fn a_reservation_is_created_changed_shown_and_deleted() {
    let site = Site::new();
    assert_eq!(site.create("start=2090-01-10T08:00 duration=2:00:00 nodes=n[1-2] users=root"), "root_1");
    assert_eq!(site.update("Reservation=root_1 Duration+=30 Nodes+=n3 Accounts=lab"), "");
    assert_eq!(site.update("ReservationName=root_1 StartTime=2090-01-11 Nodes-=n1 Flags+=maint"), "");
    assert_eq!(
        site.show(),
        "ReservationName=root_1 StartTime=2090-01-11T00:00:00 EndTime=2090-01-11T02:30:00 Duration=02:30:00\n   \
         Nodes=n[2-3] NodeCnt=2 CoreCnt=8 Features=(null) PartitionName=(null) Flags=MAINT,SPEC_NODES\n   \
         TRES=cpu=8\n   \
         Users=root Groups=(null) Accounts=lab Licenses=(null) State=INACTIVE BurstBuffer=(null) Watts=n/a\n   \
         MaxStartDelay=(null)\n\n"
    );
    remove(&site.layout(), &words("ReservationName=root_1")).unwrap();
    assert_eq!(site.show(), "No reservations in the system\n");
    assert!(matches!(remove(&site.layout(), &words("reservation root_1")), Err(Fault::Refused(UNKNOWN))));
}

#[test]
fn what_slurm_refuses_or_cannot_be_honoured_is_refused() {
    let site = Site::new();
    assert_eq!(site.create("reservationname=a starttime=now duration=60 nodes=n1 accounts=lab"), "a");
    let before = site.show();
    for (line, expected) in [
        ("nodes=n[1-2]", "overlaps with another reservation"),
        ("nodes=ALL", "overlaps with another reservation"),
        ("nodes=n2 reservationname=a", "Duplicate reservation name"),
        ("nodes=n2 reservationname=a/b", "A name has"),
        ("nodes=n2 nodes=n3", "Nodes specified more than once"),
        ("nodes=n9", "Invalid node name specified"),
        ("nodes=n2 users=no-such-user", "Invalid user id"),
        ("nodes=n2 users=-root", "users=-root cannot be honoured"),
        ("nodes=n2 users=", "must be specified"),
        ("nodes=n2 accounts=nosuch", "Invalid account"),
        ("nodes=n2 flags=daily", "The flag daily cannot be honoured"),
        ("corecnt=2", "corecnt=2 cannot be honoured"),
        ("nodes=n2 starttime=2001-01-01", "Invalid time specified"),
        ("nodes=n2 duration=0", "Invalid time specified"),
        ("nodes=n2 duration=99999999-0", "Invalid time specified"),
        ("nodes=n2 endtime=2090-01-01", "does not equal EndTime"),
        ("nodecnt=4", "Requested node configuration is not available"),
        ("partition=nosuch", "Invalid partition name specified"),
    ] {
        let users = if line.contains("users") { "" } else { " users=root" };
        let said = site.create(&format!("starttime=now duration=10 {line}{users}"));
        assert!(said.contains(expected), "{line}: {said}");
    }
    assert_eq!(site.update("reservation=a starttime=now+1hour"), "Invalid time specified");
    assert_eq!(
        site.update("reservation=a accounts-=lab"),
        "Reservation request lacks users, groups or accounts"
    );
    assert_eq!(site.show(), before);
    assert_eq!(site.create("starttime=now+2hours duration=10 nodes=n1 users=root"), "root_1");
    assert!(site.update("reservation=a duration=infinite").contains("overlaps with another"));
    assert_eq!(site.create("starttime=NOW duration=10 nodes=all users=root flags=maint"), "root_2");
}

#[test]
fn a_running_job_keeps_its_node_out_of_a_reservation_until_its_time_limit() {
    let mut cluster = Site::new().cluster();
    cluster.nodes.iter_mut().for_each(|node| node.state.usage = Usage::Idle);
    let share = Share { host: "n1".into(), queue: "all.q".into(), slots: 1, ..Share::default() };
    let mut allocation = Allocation::default();
    allocation.shares.push(share);
    allocation.duration_s = Some(3600);
    let queue = &mut cluster.view.queue;
    queue.apply(&Record::Submitted(plan::planner::testing::new_job(1, None))).unwrap();
    let key = RunKey { job: JobId(1), task: plan::TaskId(1), run: 1 };
    let at_ms = cluster.now_ms;
    queue
        .apply(&Record::Dispatched { key, host: "n1".into(), allocation, at_ms, delivery: Delivery::Offered })
        .unwrap();
    for (line, expected) in [
        ("start=now nodes=n1", Err("Requested nodes are busy")),
        ("start=now+30minutes nodes=n1 flags=maint", Err("Requested nodes are busy")),
        ("start=now nodecnt=3", Err("Requested nodes are busy")),
        ("start=now nodecnt=2", Ok("n2,n3")),
        ("start=now nodecnt=1 nodes=n[1,3]", Ok("n3")),
        ("start=now nodes=n1 flags=ignore_jobs", Ok("n1")),
        ("start=now+2hours nodecnt=3", Ok("n1,n2,n3")),
    ] {
        let request = Request::parse(&words(&format!("duration=10 users=root {line}")), at_ms).unwrap();
        let mut draft = Draft { name: "r".into(), ..Draft::default() };
        let hosts = draft.apply(&request, &cluster).map(|()| draft.hosts.join(","));
        assert_eq!(hosts, expected.map(str::to_owned), "{line}");
    }
}
