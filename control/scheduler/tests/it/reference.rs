//! The cluster of `docs/admin/reference-cluster.md`, with accounts that every Debian system has.

use crate::cluster::{Cluster, NOBODY, Said, eventually, is_root};

pub const TESTS: &[(&str, fn())] = &[
    ("reference::a_user_with_500_jobs_starves_nobody", a_user_with_500_jobs_starves_nobody),
    ("reference::the_nice_queue_lends_hosts_and_yields", the_nice_queue_lends_hosts_and_yields),
];

/// `daemon` and `bin` are in eixam by name, and `sys` is in nozomi by its Unix group.
const DAEMON: u32 = 1;
const BIN: u32 = 2;
const SYS: u32 = 3;

fn start(eixam_slots: u32) -> Option<Cluster> {
    if !is_root() {
        println!("skipped: needs root");
        return None;
    }
    let mut c = Cluster::new(0);
    for block in include_str!("../../../../docs/admin/reference-cluster.md").split("```toml ").skip(1) {
        let (name, text) = block.split_once("```").unwrap().0.split_once('\n').unwrap();
        c.configure(name, text);
    }
    c.ok("qconf -au daemon,bin eixam; qconf -au @sys nozomi");
    c.start_master();
    c.start_host("eixam1", eixam_slots);
    c.start_host("nozomi1", 1);
    Some(c)
}

fn qsub(c: &Cluster, uid: u32, options: &[&str]) -> Said {
    c.say_as(
        uid,
        &[&["qsub", "-terse", "-cwd", "-j", "y", "-o", "/dev/null"], options, &["-b", "y", "exec sleep 900"]]
            .concat(),
    )
}

fn submit(c: &Cluster, uid: u32, options: &[&str]) -> u64 {
    let said = qsub(c, uid, options);
    said.out.trim().parse().unwrap_or_else(|_| panic!("{said:?}"))
}

#[track_caller]
fn wait_running(c: &Cluster, expected: &str) {
    let count = "qstat -u '*' -s r | awk 'NR > 2 { print $4 }' | sort | uniq -c | xargs";
    eventually(expected, || (c.ok(count).trim() == expected).then_some(()));
}

fn a_user_with_500_jobs_starves_nobody() {
    let Some(c) = start(26) else { return };
    let submit_some = || (0..130).map(|_| qsub(&c, DAEMON, &[])).filter(|said| said.code == 0).count();
    let accepted: usize = std::thread::scope(|scope| {
        [(); 4].map(|()| scope.spawn(submit_some)).map(|thread| thread.join().unwrap())
    })
    .iter()
    .sum();
    let refused = qsub(&c, DAEMON, &[]);
    assert!(
        accepted == 500 && refused.code == 25 && refused.err.contains("only 500 jobs"),
        "{accepted}: {refused:?}"
    );
    wait_running(&c, "25 daemon");
    assert!(c.ok("qstat -j 400").contains("limit of 25 running jobs"));
    (0..20).for_each(|_| _ = submit(&c, BIN, &[]));
    wait_running(&c, "1 bin 25 daemon");
    c.ok("qdel $(qstat -u daemon -s r | awk 'NR > 2 && NR <= 22 { print $1 }')");
    wait_running(&c, "13 bin 13 daemon");
}

fn the_nice_queue_lends_hosts_and_yields() {
    let Some(c) = start(1) else { return };
    for (uid, options) in [(SYS, &["-q", "eixam.q"][..]), (NOBODY, &[])] {
        let said = qsub(&c, uid, options);
        assert!(said.code == 1 && said.err.contains("has no access to the queue"), "{said:?}");
    }
    let (own, guest) = (submit(&c, SYS, &[]), submit(&c, SYS, &[]));
    c.wait_state(own, "r");
    eventually("both hosts are known", || {
        c.ok(&format!("qstat -j {guest}"))
            .contains("nice.q@eixam1, nice.q@nozomi1 because it is disabled")
            .then_some(())
    });
    assert_eq!((c.say_as(SYS, &["qmod", "-e", "nice.q"]).code, c.states(guest)), (1, vec!["qw".to_owned()]));
    c.ok("qmod -e nice.q; qmod -d 'nice.q@@nozomi'");
    c.wait_state(guest, "r");
    assert!(c.ok("qstat -u sys").contains("nice.q@eixam1"));
    let process = || {
        c.ok(&format!("for p in $(grep -laz '^BRICKYARD_RUN={guest}.1.1$' $(grep -laz '^SGE_ROOT={}$' /proc/*/environ) /dev/null); do awk '{{ print $3, $19 }}' ${{p%/*}}/stat; done", c.root().display()))
    };
    let owner = submit(&c, DAEMON, &[]);
    c.wait_state(owner, "r");
    c.wait_state(guest, "S");
    eventually("the guest is stopped", || (process() == "T 19\n").then_some(()));
    c.ok(&format!("qdel {owner}"));
    c.wait_state(guest, "r");
    eventually("the guest goes on", || (process() == "S 19\n").then_some(()));
}
