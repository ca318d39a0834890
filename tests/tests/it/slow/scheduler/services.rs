//! Services on three hosts. No master runs in these tests.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use brickyard_tests::expected::{FAILED_SERVICE, LOST_WRITES};
use brickyard_tests::fleet::{Fleet, LIMIT, Node, ROOT, SHORT_TIMEOUTS};
use brickyard_tests::{figure, wait};
use rustix::process::Signal;

const ADDRESS: &str = "10.77.0.250";

/// Three hosts with agents, and `node3` without one.
fn fleet(settings: &str) -> Result<Fleet> {
    let mut fleet = Fleet::start(&["ha", "ha", "ha", "standard"])?;
    let notify = format!("notify = 'echo $BRICKYARD_EVENT $BRICKYARD_MESSAGE >>{}'", fleet.local("events"));
    fleet.start_masters(&[0], &format!("{settings}{notify}"))?;
    fleet.nodes[0].master.stop()?;
    fleet.nodes[0].agent.set_env("SECRET", "of root");
    fleet.start_agents(&[0, 1, 2])?;
    Ok(fleet)
}

fn add(node: &Node, name: &str, text: &str) -> Result<String> {
    node.write(&format!("/var/lib/{name}.toml"), text)?;
    node.sh(&format!("brickyard service add --replace /var/lib/{name}.toml 2>&1 || echo \"exit $?\""))
}

fn told(fleet: &Fleet, text: &str) -> Result<()> {
    fleet.nodes[3].until(&format!("cat {}", fleet.local("events")), text).map(drop)
}

/// The number of the node that answers at the floating address, once that is not `not`.
fn answering(client: &Node, not: Option<usize>) -> Result<usize> {
    wait::until("nginx answers", LIMIT, || {
        let said =
            client.machine.run("curl").args(["-s", "--noproxy", "*", "-m", "0.25", ADDRESS]).run()?.text();
        Ok(said
            .strip_prefix("node")
            .and_then(|number| number.parse().ok())
            .filter(|number| Some(*number) != not))
    })
}

fn has_address(node: &Node) -> Result<bool> {
    Ok(std::fs::read_to_string(format!("/proc/{}/net/fib_trie", node.mount.pid()?))?.contains(ADDRESS))
}

/// Does `work`, and checks all the time that no two hosts have the address, whether they are reachable or not.
fn never_twice<T>(nodes: &[Node], work: impl FnOnce() -> Result<T>) -> Result<T> {
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let observer = scope.spawn(|| {
            wait::until_true("the work ends", 10 * LIMIT, || {
                let holders =
                    || nodes.iter().map(|node| Ok(usize::from(has_address(node)?))).sum::<Result<usize>>();
                // Twice, because the address may move between the looks at two hosts.
                ensure!(holders()? < 2 || holders()? < 2, "two hosts have the address");
                Ok(done.load(Ordering::Relaxed))
            })
        });
        let result = work();
        done.store(true, Ordering::Relaxed);
        observer.join().ok().context("the observer has panicked")?.and(result)
    })
}

#[test]
fn nginx_follows_its_floating_address() -> Result<()> {
    let mut fleet = fleet("")?;
    for node in &mut fleet.nodes[..3] {
        node.machine.install_nginx()?;
        let server = format!("server {{ listen {ADDRESS}:80; return 200 $hostname; }}");
        node.write(
            "/var/lib/nginx/conf",
            &format!("daemon off; pid /var/lib/nginx/pid; events {{}} http {{ {server} }}"),
        )?;
    }
    let (nodes, client) = (&fleet.nodes[..3], &fleet.nodes[3]);
    let service = format!(
        "command = ['/usr/local/bin/nginx', '-c', '/var/lib/nginx/conf']\naddress = '{ADDRESS}/24'
         [health]\ncommand = 'curl -sf --noproxy \"*\" $BRICKYARD_ADDRESS'"
    );
    let last = never_twice(nodes, || {
        let added = add(client, "web", &service)?;
        let first = answering(client, None)?;
        ensure!(added == format!("web: up on node{first}"), "{added}");

        nodes[first].machine.host().cut()?;
        let begun = Instant::now();
        let second = answering(client, Some(first))?;
        figure::timed("the address answers again after its host is cut off", begun.elapsed())?;
        told(
            &fleet,
            &format!("service_failover The service web has failed over from node{first} to node{second}."),
        )?;
        client.sh("brickyard qsub -b y true")?;
        nodes[first].machine.host().heal()?;

        // The kernel of a stopped machine still answers for its addresses.
        nodes[second].machine.signal_all(Signal::STOP, &[]);
        let third = answering(client, Some(second))?;
        nodes[second].machine.signal_all(Signal::CONT, &[]);

        // The lock is free at once here, and the address is still there.
        nodes[third].machine.signal_all(Signal::STOP, &[nodes[third].mount.pid()?]);
        nodes[third].machine.signal_all(Signal::KILL, &[nodes[third].mount.pid()?]);
        let fourth = answering(client, Some(third))?;

        let target = 3 - third - fourth;
        client.until("brickyard service show web | grep standby", nodes[target].name())?;
        ensure!(
            client.sh(&format!("brickyard service move web node{target}"))?
                == format!("web: up on node{target}")
        );
        ensure!(answering(client, None)? == target);
        ensure!(client.sh("brickyard service stop web")? == "web: stopped" && !has_address(&nodes[target])?);
        client.sh("brickyard service start web")?;
        answering(client, None)?;
        client.sh("brickyard service remove web")?;
        ensure!(client.sh(&format!("ls {ROOT}/services"))?.is_empty());
        Ok(third)
    })?;
    let taken = add(
        client,
        "thief",
        &format!("command = 'sleep infinity'\nhosts = ['node{}']\naddress = '10.77.0.1/24'", (last + 1) % 3),
    )?;
    ensure!(
        taken.contains("cannot add 10.77.0.1/24: it is in use by the host with the hardware address"),
        "{taken}"
    );
    fleet.nodes[last].agent.wait_end()?;
    fleet.storage.allow_logs(&[LOST_WRITES, FAILED_SERVICE]);
    fleet.finish()
}

#[test]
fn the_member_list_follows_health_and_hosts() -> Result<()> {
    let mut fleet = fleet(SHORT_TIMEOUTS)?;
    fleet.start_agents(&[3])?;
    let (seen, client) = (fleet.local("seen"), &fleet.nodes[3]);
    let service = format!(
        "command = 'echo $(id -un) $SECRET >>{}; sleep infinity'\nuser = 'nobody'\nhosts = ['node0', 'node1', 'node2']\ninstances = 3
         on_change = 'echo [$BRICKYARD_MEMBERS] >{seen}'\non_change_hosts = ['node3']
         [health]\ncommand = '! ls /var/lib/sick'\ninterval = '100ms'\nstart = '1s'\n[restart]\nlimit = 1\nretry = '1h'",
        "/mnt/brickyard/work/users"
    );
    let members = |fleet: &Fleet, nodes: &[usize]| {
        let line = |node: &usize| format!("node{node} {}", fleet.nodes[*node].machine.host().address());
        let list = format!("[{}]", nodes.iter().map(line).collect::<Vec<_>>().join(" "));
        fleet.nodes[3].until(&format!("cat {seen}"), &list).map(drop)
    };
    ensure!(add(client, "app", &service)?.starts_with("app: up on "));
    members(&fleet, &[0, 1, 2])?;
    ensure!(client.sh("sort -u users")? == "nobody");

    fleet.nodes[0].write("/var/lib/sick", "")?;
    members(&fleet, &[1, 2])?;
    let list = client
        .until("brickyard service list", "app: failed on node0: the health check did not pass within 1s")?;
    ensure!(list.contains("degraded  2/3"), "{list}");
    fleet.nodes[0].sh("rm /var/lib/sick; brickyard service start app")?;
    members(&fleet, &[0, 1, 2])?;

    // No host can take this instance over.
    fleet.nodes[1].machine.signal_all(Signal::STOP, &[fleet.nodes[1].mount.pid()?]);
    members(&fleet, &[0, 2])?;
    fleet.nodes[1].machine.signal_all(Signal::CONT, &[]);
    members(&fleet, &[0, 1, 2])?;

    fleet.nodes[2].mount.kill9()?;
    members(&fleet, &[0, 1])?;
    fleet.nodes[2].remount()?;
    members(&fleet, &[0, 1, 2])?;
    fleet.nodes[0].agent.stop()?;
    members(&fleet, &[1, 2])?;
    fleet.storage.allow_logs(&[LOST_WRITES, FAILED_SERVICE]);
    fleet.finish()
}

#[test]
fn a_bad_file_and_a_command_that_exits_are_explained() -> Result<()> {
    let mut fleet = fleet("")?;
    let (client, starts) = (&fleet.nodes[3], fleet.local("starts"));
    let refused = add(client, "bad", "command = 'true'\ninstance = 2")?;
    ensure!(
        refused.contains("bad.toml, line 2: unknown field `instance`") && refused.ends_with("exit 1"),
        "{refused}"
    );
    ensure!(client.refusal("brickyard service stop bad")?.contains("there is no service bad"));

    let failed = add(client, "brief", "command = 'echo no licence; exit 3'")?;
    ensure!(failed.contains("(exit status: 3): no licence") && failed.ends_with("exit 1"), "{failed}");
    told(&fleet, "service_failed The service brief has failed on node2")?;
    ensure!(
        add(client, "daemon", "command = 'sleep infinity &'\nhosts = ['node0']")?
            .contains("stay in the foreground")
    );
    ensure!(
        add(client, "away", "command = 'true'\nhosts = ['node9']")?
            .contains("0 of its hosts have a running agent")
    );

    let good = format!(
        "command = 'echo $WORD >>{starts}; exec sleep infinity'\nhosts = ['node0']\n[environment]\nWORD = 'one'"
    );
    ensure!(add(client, "good", &good)? == "good: up on node0");
    client.write(&format!("{ROOT}/services/good.toml"), "command = ")?;
    fleet.nodes[0].agent.log().until_told(20, "the last valid definition stays in force")?;
    let shown = client.sh("brickyard service show good")?;
    ensure!(shown.starts_with("good: up") && shown.contains("good.toml, line 1"), "{shown}");
    ensure!(add(client, "good", &good.replace("one", "two"))? == "good: up on node0");
    ensure!(std::fs::read_to_string(starts)? == "one\ntwo\n");
    let as_nobody = "setpriv --reuid=65534 --regid=65534 --clear-groups brickyard service";
    let list = client.sh(&format!("chmod 600 {ROOT}/services/away.toml; {as_nobody} list"))?;
    ensure!(list.contains("unreadable") && list.contains("good"), "{list}");
    let shown = client.sh(&format!("{as_nobody} show good; ls {ROOT}/services/good/instances"))?;
    ensure!(shown.starts_with("good: up") && !shown.contains("WORD") && shown.ends_with(",up,0"), "{shown}");
    client.sh(&format!("cd {ROOT}/services; cat good.toml >new; chmod 644 new; mv new good.toml"))?;
    client.until(&format!("stat -c %a {ROOT}/services/good.toml"), "600")?;
    ensure!(client.refusal(&format!("{as_nobody} stop good"))?.contains("needs root"));
    ensure!(client.refusal("brickyard service move good node1")?.contains("node1 is not among its hosts"));
    fleet.storage.allow_logs(&[FAILED_SERVICE]);
    fleet.storage.allow_log("the last valid definition stays in force");
    fleet.finish()
}
