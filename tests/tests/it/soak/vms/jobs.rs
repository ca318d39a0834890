//! Jobs in VMs, and elastic queues.

use anyhow::{Result, ensure};
use brickyard_tests::fleet::{Fleet, Node, ROOT, WORK};
use brickyard_tests::guests::{NODE, SMALL, as_user};
use brickyard_tests::machine::Machine;

const ELASTIC_QUEUE: &str = "[[queue]]\nname = 'all.q'\n[[queue]]\nname = 'cloud.q'\nhosts = []\n";

#[test]
fn a_job_in_a_vm_gets_its_input_and_qdel_leaves_nothing() -> Result<()> {
    let fleet = Fleet::for_vms(1, "", SMALL)?;
    let node = &fleet.nodes[0];
    let script = "#!/bin/sh\nread line; echo \"$line, $1, $WORD, $(hostname)\"; echo complaint >&2\n\
                  mkdir results; sort data/numbers >results/sorted; sha256sum <data/noise >results/sum\n\
                  chmod 555 results; rm in; mkdir in; echo x >in/x; dd if=/dev/zero of=/tmp/fill bs=1M 2>/dev/null; exit 7\n";
    node.write(&format!("{WORK}/job.sh"), script)?;
    let qsub = format!("brickyard qsub -cwd -l image={SMALL},h_vmem=128M");
    let input =
        "mkdir data; printf '2\\n1\\n' >data/numbers; head -c 3M /dev/urandom >data/noise; echo typed >in";
    let submit = format!("{input}; {qsub} -sync y -i in -v \"WORD=it's\" ../job.sh 'a b' >&2 || echo $?");
    ensure!(node.patiently(&as_user("nobody", &submit))? == "7");
    let results = node.sh("cd nobody; sha256sum <data/noise | cmp - results/sum; cat job.sh.[oe]1 results/sorted; cat in/x; stat -c %U.%a results")?;
    ensure!(
        results.starts_with("complaint\nbrickyard: the guest's disk is full")
            && results.ends_with("typed, a b, it's, job-1-1\n1\n2\nx\nnobody.555"),
        "{results}"
    );

    changes_come_back_or_fail_the_job(node, &qsub)?;

    node.sh(&format!("mkdir empty; cd empty; {qsub} -o ../out -b y 'echo begun; sleep 1000'"))?;
    node.patiently("until grep -qs begun out; do sleep 0.2; done")?;
    ensure!(node.qemus()?.len() == 1);
    node.sh("brickyard qdel 4")?;
    fleet.drain(0)?;
    ensure!(node.qemus()?.is_empty());
    node.until_nothing_is_left()?;
    fleet.storage.check(false)?;
    fleet.finish()
}

fn changes_come_back_or_fail_the_job(node: &Node, qsub: &str) -> Result<()> {
    let fill = "mkdir -p project/run/kept project/logs; cd project/run; touch stamp old gone one; ln one two; \
                ln -s ../stamp kept/link; touch -d @1000 stamp kept";
    let submit = |script: &str| {
        let job = format!("{qsub} -sync y -o ../out -j y -b y '{script}'");
        node.patiently(&format!("cd project/run; {job} >&2 && echo 0 || echo $?"))
    };
    node.sh(fill)?;
    let inside = "touch stamp; mv old new; rm gone; echo x >>one; chmod 700 .; mkdir empty; \
                  mkdir -p ../logs ~/.cache; touch ~/.cache/x /tmp/x";
    ensure!(submit(inside)? == "0", "{}", node.sh("cat project/out")?);
    let found =
        node.sh("cd project/run; echo * $(cat two ../out) $(stat -c %a .) $(find . ! -newermt @2000)")?;
    ensure!(found == "empty kept new one stamp two x 700 ./kept", "{found}");

    // The guest has no copy of a named pipe.
    node.sh("mkfifo project/run/pipe")?;
    let lossy = "mv new ../logs; echo 1 >$PWD/../summary; echo 2 >~/result; echo 3 >inside; echo 4 >pipe";
    ensure!(submit(lossy)? == "255");
    ensure!(node.sh("cd project/run; test -p pipe; cat job-3-1.kept.*/pipe")? == "4");
    let said = node.sh("cd project; test -e run/new && test -e run/inside && cat out")?;
    ensure!(said.contains("the job did not get it") && said.contains("/job-3-1.kept."), "{said}");
    for name in ["/project/logs", "/project/summary", "/root/result"] {
        ensure!(said.contains(&format!("{name}\": it is outside the job's directory")), "{said}");
    }
    Ok(())
}

/// The keys of an `[[elastic]]` that both providers need.
fn elastic(fleet: &Fleet) -> Result<String> {
    fleet.nodes[0].write(&format!("{ROOT}/config/queues.toml"), ELASTIC_QUEUE)?;
    Ok(format!(
        "[[elastic]]\nqueue = 'cloud.q'\nname = 'cloud'\nidle_after = '3s'\ncredential = '{}'\njoin = '{}'\n",
        fleet.storage.admin_credential().display(),
        fleet.storage.namespaces()
    ))
}

fn until_shrunk(fleet: &Fleet) -> Result<()> {
    fleet.nodes[0]
        .until(&format!("echo $(ls {ROOT}/status; tail -n 1 {ROOT}/machines/elastic)"), "node0 {}")
        .map(drop)
}

#[test]
fn waiting_jobs_grow_a_queue_through_a_script_and_it_shrinks() -> Result<()> {
    let mut fleet = Fleet::start(&["ha"])?;
    fleet.start_masters(&[0], "")?;
    fleet.start_agents(&[0])?;
    let (mut spares, mut cases) = (Vec::new(), String::new());
    for name in ["cloud-1", "cloud-2"] {
        let machine = Machine::new(name, &fleet.storage.new_host()?, &fleet.storage.workshop().dir(name)?)?;
        let enter: Vec<_> = machine.enter().iter().map(|word| word.to_string_lossy().into_owned()).collect();
        cases += &format!("{name}) enter='{}' ;;\n", enter.join(" "));
        spares.push(machine);
    }
    let provider = format!(
        r#"set -e
        case $BRICKYARD_NODE in {cases} esac
        echo "$1 $BRICKYARD_NODE" >>{WORK}/calls
        if [ "$1" = start ]; then
          $enter brickyard mount "$BRICKYARD_JOIN:/" "$BRICKYARD_MOUNT" -o "token=$BRICKYARD_TOKEN"
          $enter sh -c 'setsid brickyard agent --root "$BRICKYARD_MOUNT/.cluster" --slots "$BRICKYARD_SLOTS" & echo $! >/srv/pid'
        else
          $enter sh -c 'kill $(cat /srv/pid); until umount "$BRICKYARD_MOUNT"; do sleep 0.2; done'
        fi"#
    );
    let node = &fleet.nodes[0];
    node.write("/srv/provider", &provider)?;
    let commands =
        "start = 'PATH=/usr/local/bin:$PATH sh /srv/provider start'\nstop = 'sh /srv/provider stop'";
    node.configure_vms(&format!("{}max = 2\n{commands}\n", elastic(&fleet)?))?;

    // Each task waits until two run, which needs both nodes.
    let task = "'touch began.$SGE_TASK_ID; until [ $(ls began.* | wc -l) -ge 2 ]; do sleep 0.1; done'";
    node.patiently(&format!("brickyard qsub -q cloud.q -cwd -j y -o /dev/null -sync y -t 1-4 -b y {task}"))?;
    let accounts = fleet.accounts(0)?;
    ensure!(
        accounts.len() == 4 && accounts.iter().all(|run| run.succeeded && run.host.starts_with("cloud-")),
        "{accounts:?}"
    );
    until_shrunk(&fleet)?;
    ensure!(node.sh("sort calls")? == "start cloud-1\nstart cloud-2\nstop cloud-1\nstop cloud-2");
    spares.iter_mut().try_for_each(Machine::stop)?;
    fleet.finish()
}

#[test]
fn a_waiting_job_gets_a_local_vm_as_its_node() -> Result<()> {
    let fleet = Fleet::for_vms(1, "", NODE)?;
    let node = &fleet.nodes[0];
    // The guest reaches the test's storage through its host, and that network has no way out.
    node.sh("ip link add br0 up type bridge; ip address add 10.88.0.1/24 dev br0; echo 1 >/proc/sys/net/ipv4/ip_forward
             nft 'table ip nat { chain out { type nat hook postrouting priority 0; ip saddr 10.88.0.0/24 masquerade; }; }'")?;
    let network = "[[network]]\nname = 'inside'\nbridge = 'br0'\nsubnet = '10.88.0.0/24'\n\
                   pool = ['10.88.0.10', '10.88.0.19']\ngateway = '10.88.0.1'\n";
    node.configure_vms(&format!(
        "{network}{}max = 1\nimage = '{NODE}'\nmemory = '384M'\nnetwork = 'inside'\n",
        elastic(&fleet)?
    ))?;
    node.patiently(
        "brickyard qsub -q cloud.q -cwd -j y -o out -sync y -b y 'hostname; cat /sys/block/vda/serial'",
    )?;
    ensure!(node.sh("cat out")? == "cloud-1\nroot");
    until_shrunk(&fleet)?;
    node.until_nothing_is_left()?;
    fleet.finish()
}
