//! `srun` and `salloc` on two hosts. The comparison with the real Slurm has further details.

use crate::cluster::{Cluster, NOBODY, eventually, is_root};
use crate::jobs::sleepers;

pub const TESTS: &[(&str, fn())] = &[
    ("srun::tasks_get_their_ranks_input_and_files", tasks_get_their_ranks_input_and_files),
    ("srun::a_closed_output_ends_a_step_without_a_word", a_closed_output_ends_a_step_without_a_word),
    (
        "srun::a_time_limit_holds_while_nobody_reads_the_output",
        a_time_limit_holds_while_nobody_reads_the_output,
    ),
    ("srun::x_clients_reach_the_users_display", x_clients_reach_the_users_display),
    ("srun::signals_reach_the_tasks_on_every_host", signals_reach_the_tasks_on_every_host),
    ("srun::variables_stand_for_options", variables_stand_for_options),
    (
        "srun::a_new_job_does_not_inherit_the_job_that_submits_it",
        a_new_job_does_not_inherit_the_job_that_submits_it,
    ),
    ("srun::steps_wait_for_free_cpus", steps_wait_for_free_cpus),
    ("srun::a_small_memory_limit_leaves_room_for_srun", a_small_memory_limit_leaves_room_for_srun),
    ("srun::outside_a_job_it_submits_one", outside_a_job_it_submits_one),
    ("srun::salloc_holds_its_hosts_for_a_command", salloc_holds_its_hosts_for_a_command),
    (
        "srun::a_step_runs_only_for_the_owner_and_within_the_job",
        a_step_runs_only_for_the_owner_and_within_the_job,
    ),
];

pub fn two_hosts() -> Cluster {
    let mut c = Cluster::stock(2);
    c.start_host("node2", 2);
    c.script("await", "#!/bin/sh\nfor file; do until [ -e $file ]; do sleep 0.05; done; done\n");
    c.ok("chmod +x await");
    c
}

/// Runs a script that has Slurm's commands, and `await FILE...`. Returns both of its outputs.
#[track_caller]
pub fn run(c: &Cluster, script: &str) -> String {
    let commands = c.root().join("bin/slurm");
    c.ok(&format!(
        "exec 2>&1; set +e; export PATH={}:$PATH:$PWD BRICKYARD_PROGRAM=$0\n{script}",
        commands.display()
    ))
}

/// The output of a batch job.
#[track_caller]
pub fn job(c: &Cluster, options: &str, script: &str) -> String {
    c.script("job.sh", &format!("#!/bin/bash\n{script}\n"));
    run(c, &format!("sbatch -Q -W -o out {options} job.sh; cat out"))
}

/// The `failed` code and the exit status in a job's accounting line.
fn end(c: &Cluster, id: u64) -> String {
    c.wait_accounted(id, 1)[0][11..13].join(" ")
}

fn tasks_get_their_ranks_input_and_files() {
    let c = two_hosts();
    let script = r#"
        export JOB_ID=mine; unset HOSTNAME; umask 077
        srun -l sh -c 'echo $SLURMD_NODENAME $SLURM_NODEID $SLURM_LOCALID/$SLURM_NTASKS $JOB_ID $(umask)' | sort
        head -c 5000000 /dev/zero | srun wc -c | uniq -c | xargs
        head -c 1000000 /dev/zero | srun sh -c 'if [ $SLURM_PROCID = 2 ]; then wc -c; touch read; fi; await read'
        srun seq 100000 | sort -n | uniq -c | awk '$1 == 3' | wc -l
        echo old >o.all; srun -o o.%t -e o.all sh -c 'echo $SLURM_PROCID; echo e >&2'; cat o.* | xargs
        srun sh -c 'exit $((SLURM_PROCID / 2 * 3))'; echo status $?
        srun -N1 -n1 -w node2 nosuch 2>/dev/null; echo status $?
        srun -K sh -c '[ $SLURM_PROCID = 2 ] || exec sleep 371.7; exit 1' 2>/dev/null; echo status $?
        srun yes | head -n 1
        env -u SLURM_JOB_NODELIST -u SLURM_NTASKS srun printenv SLURM_STEP_ID SLURM_JOB_NODELIST | xargs
        id=$SLURM_JOB_ID; unset ${!SLURM_@}; SLURM_JOB_ID=$id srun printenv SLURM_JOB_PARTITION SLURM_JOB_NAME | xargs"#;
    let expected = "0: node1 0 0/3 mine 0077\n1: node1 0 1/3 mine 0077\n2: node2 1 0/3 mine 0077\n3 5000000\n1000000\n100000\n\
                    0 1 2 e e e\nsrun: error: node2: task 2: Exited with exit code 3\nstatus 3\nstatus 2\nstatus 143\ny\n\
                    9 node[1-2] 9 node[1-2]\nall.q job.sh all.q job.sh\n";
    assert_eq!(job(&c, "-N2 -n3", script), expected);
    eventually("no stream is left", || {
        c.ok(&format!("ls -A {}/streams", c.root().display())).is_empty().then_some(())
    });
}

/// The second host's task server is stopped, so the reader leaves before the step has begun there.
fn a_closed_output_ends_a_step_without_a_word() {
    let c = two_hosts();
    let script = r#"
        server=$(srun -N1 -n1 -w node2 sh -c 'echo $PPID'); kill -STOP $server
        srun yes | head -n 1; echo status ${PIPESTATUS[0]}
        kill -CONT $server"#;
    assert_eq!(job(&c, "-N2", script), "y\nstatus 137\n");
}

/// `--wait` has the timer of `--time`, and begins at an event.
fn a_time_limit_holds_while_nobody_reads_the_output() {
    let c = two_hosts();
    let script = r#"
        srun --wait=2 sh -c '[ $SLURM_PROCID = 1 ] && exit 1; trap "touch ended; exit" TERM
                             until [ -s said ]; do sleep 0.05; done; yes & wait' 2>said | { await ended; cat >/dev/null; }
        grep -c 'the time of --wait is up' said"#;
    assert_eq!(job(&c, "-N2", script), "1\n");
}

/// The display asks for its cookie, which the tasks do not have. A reset after its last client would drop the next one.
fn x_clients_reach_the_users_display() {
    let c = two_hosts();
    let script = r#"
        export XAUTHORITY=$PWD/authority; cookie=00112233445566778899aabbccddeeff
        xauth -q add :0 . $cookie 2>/dev/null
        Xvfb -noreset -displayfd 3 -auth authority -screen 0 321x200x24 3>number 2>/dev/null & server=$!
        until [ -s number ]; do sleep 0.05; done; export DISPLAY=:$(cat number); xauth -q add $DISPLAY . $cookie
        size='xdpyinfo | grep -m1 -o 321x200'
        XAUTHORITY=/dev/null xdpyinfo >/dev/null 2>&1 || echo refused
        srun -Q -N2 --x11 sh -c "$size; xauth list | grep -c $cookie; xwd -root -silent | wc -c | grep -c '^2[56]....$'" | sort | xargs
        salloc -Q -N2 --x11=last srun -l sh -c "[ \$DISPLAY = $DISPLAY ] || $size"
        kill $server"#;
    assert_eq!(run(&c, script), "refused\n0 0 1 1 321x200 321x200\n1: 321x200\n");
}

fn signals_reach_the_tasks_on_every_host() {
    let c = two_hosts();
    c.script(
        "task",
        "trap 'echo USR1; touch got.$SLURM_PROCID' USR1; trap 'sleep 1; echo TERM; exit 0' TERM
         touch $1.$SLURM_PROCID; while :; do sleep 372.7 & wait; done",
    );
    let script = "srun -l bash task first >said 2>/dev/null & await first.{0,1}; kill -USR1 $!; await got.{0,1}; kill $!; wait $!; echo $?
                  sort said
                  srun sh -c 'sleep 373.7 & touch second.$SLURM_PROCID; exec sleep 373.7' & await second.{0,1}
                  disown; kill -KILL $!
                  while pgrep -xf 'sleep 373.7' >/dev/null; do sleep 0.05; done";
    assert_eq!(job(&c, "-N2", script), "0\n0: TERM\n0: USR1\n1: TERM\n1: USR1\n");
    // The tasks have their grace period, and their last words arrive. A requeue is ordered only on the first host.
    for (id, command) in [(2, "scancel"), (3, "scontrol requeuehold")] {
        let step = format!("srun -l bash task up{id} >said{id} 2>/dev/null; true");
        run(&c, &format!("sbatch -Q -N2 -o /dev/null --wrap '{step}'; await up{id}.{{0,1}}; {command} {id}"));
        c.wait_accounted(id, 1);
        let said = run(&c, &format!("sort -u said{id}"));
        assert_eq!((said.as_str(), sleepers("372")), ("0: TERM\n1: TERM\n", vec![]), "{command}");
    }
}

fn steps_wait_for_free_cpus() {
    let c = two_hosts();
    let script = "for step in a b; do srun -n1 bash -c \"echo \\$SLURMD_NODENAME >$step; await go\" & await $step; done
                  srun -n1 -I true; srun -n1 --overlap echo overlaps
                  srun -n1 test -e go 2>waits & until [ -s waits ]; do sleep 0.05; done; touch go; wait $!; echo $?
                  wait; cat a b";
    let expected =
        "srun: error: Unable to create step for job 1: Requested nodes are busy\noverlaps\n0\nnode1\nnode2\n";
    assert_eq!(job(&c, "-N2", script), expected);
}

fn a_small_memory_limit_leaves_room_for_srun() {
    if !is_root() {
        return println!("skipped: needs root");
    }
    for preparation in ["true", "mount -t tmpfs -o ro none /sys/fs/cgroup"] {
        let mut c = Cluster::stock(4);
        c.kill_agent();
        c.start_agent_after(preparation);
        assert_eq!(job(&c, "-n4 --mem=50M", "srun echo ran | xargs"), "ran ran ran ran\n", "{preparation}");
        assert_eq!(run(&c, "srun -Q -n2 --mem=50M echo ran"), "ran\nran\n", "{preparation}");
        let said = job(&c, "--mem=50M", "srun perl -e '$x = 1 x 1e8; sleep 600'");
        c.wait_accounted(3, 1);
        assert_eq!(run(&c, "sacct -nXP -j 3 -o State"), "OUT_OF_MEMORY\n", "{preparation}: {said}");
    }
}

fn variables_stand_for_options() {
    let c = two_hosts();
    let script = r#"
        SRUN_CPUS_PER_TASK=1 srun -n1 printenv SLURM_CPUS_PER_TASK
        SRUN_CPUS_PER_TASK=1 srun -c2 printenv SLURM_CPUS_PER_TASK
        SLURM_LABELIO=1 srun echo on; SLURM_LABELIO=0 srun echo off
        srun sh -c 'touch first; await second' & await first
        SLURM_OVERLAP=1 srun -I echo beside; touch second; wait
        SLURM_KILL_BAD_EXIT=1 srun -n2 -c1 sh -c '[ $SLURM_PROCID = 1 ] || exec sleep 30; exit 1' 2>/dev/null; echo $?
        SLURM_MPI_TYPE=cray_shasta srun true 2>&1 | cut -d: -f1,2
        LATIN=$'\xe9' srun true"#;
    let expected = "1\n2\n0: on\noff\nbeside\n143\n\
                    warning: SLURM_MPI_TYPE has no effect\n\
                    warning: the variable \"LATIN\" isn't UTF-8 text, and is not exported\n";
    assert_eq!(job(&c, "-c2", script), expected);
}

fn a_new_job_does_not_inherit_the_job_that_submits_it() {
    let c = two_hosts();
    let show = "echo \"${SLURM_JOB_ID-}|${BRICKYARD_STEPS:+steps}|${JOB_ID-}|${NSLOTS-}|${SGE_TASK_ID-}|${TMP:+tmp}|$MINE\"";
    c.script("show", &format!("#!/bin/sh\n{show}\n"));
    c.script("second", "#!/bin/sh\n./show\n\"$BRICKYARD_PROGRAM\" sbatch -Q -W -o third.out show\n");
    c.ok("chmod +x show second");
    let script = r#"
        export MINE=kept
        "$BRICKYARD_PROGRAM" qsub -V -cwd -sync y -b y -shell n -o second.out ./second &>/dev/null; cat second.out third.out
        sbatch -Q -W -o own --wrap 'echo ${TMPDIR##*/} | cut -d. -f1'
        TMPDIR=/ sbatch -Q -W -o chosen --wrap 'echo $TMPDIR'; cat own chosen"#;
    assert_eq!(job(&c, "", script), "||2|1|undefined|tmp|kept\n3|steps|||||kept\n4\n/\n");
}

fn outside_a_job_it_submits_one() {
    let c = two_hosts();
    let said = run(
        &c,
        "echo in | srun -Q -N2 -l sh -c 'echo $SLURMD_NODENAME $(cat); exit 3' 2>/dev/null | sort; echo ${PIPESTATUS[1]}",
    );
    assert_eq!((said.as_str(), end(&c, 1).as_str()), ("0: node1 in\n1: node2 in\n3\n", "0 3"));
    let terminal = "{ echo 'stty size; exit 4'; await over; } | {
                      script -qec 'stty rows 33 cols 99; srun -Q --pty sh' /dev/null; echo status $?; touch over; }";
    let said = run(&c, terminal);
    assert!(said.contains("33 99\r\n") && said.ends_with("status 4\n"), "{said:?}");
    let said = run(
        &c,
        "srun -Q -N2 -n4 sh -c 'touch up.$SLURM_PROCID; exec sleep 374.7' 2>/dev/null & await up.{0,1,2,3}
         srun -I true 2>&1 | grep -c 'Unable to allocate resources'; scancel 3; wait $!; echo $?
         srun -Q sh -c 'touch last; exec sleep 375.7' & await last; disown; kill -KILL $!",
    );
    assert_eq!(said, "1\n143\n");
    eventually("no job is left", || c.ok("qstat").is_empty().then_some(()));
    assert_eq!([sleepers("374"), sleepers("375")].concat(), [0u32; 0]);
}

fn salloc_holds_its_hosts_for_a_command() {
    let c = two_hosts();
    let said = run(
        &c,
        "salloc -N2 sh -c 'echo $SLURM_JOB_NODELIST $BRICKYARD_RUN; srun printenv SLURMD_NODENAME | sort
                           srun -n1 printenv BRICKYARD_RUN SLURM_STEP_ID; exit 4' 2>said; echo $?; grep -v ' job 1 ' said",
    );
    let expected = "node[1-2]\nnode1\nnode2\n1.1.1\n1\n4\nsalloc: Granted job allocation 1\nsalloc: Relinquishing job allocation 1\n";
    assert_eq!((said.as_str(), end(&c, 1).as_str()), (expected, "0 4"));
    let said = run(&c, "salloc -Q -K sh -c 'scancel $SLURM_JOB_ID; exec sleep 376.7'; echo $?");
    assert_eq!(said, "143\n");
}

fn a_step_runs_only_for_the_owner_and_within_the_job() {
    let c = two_hosts();
    let said = run(
        &c,
        "sbatch -Q -w node2 -o /dev/null --wrap 'touch up; sleep 377.7'; await up
         srun --jobid=1 printenv BRICKYARD_RUN SLURMD_NODENAME
         srun --jobid=1 -n2 true; srun --jobid=1 -w node1 true; srun --jobid=9 true; true",
    );
    let expected = "1.1.1\nnode2\n\
                    srun: error: Unable to create step for job 1: More processors requested than permitted\n\
                    srun: error: Unable to create step for job 1: Requested node configuration is not available\n\
                    srun: error: Unable to confirm allocation for job 9: Invalid job id specified\n";
    assert_eq!(said, expected);
    if !is_root() {
        return;
    }
    let said = c.say_as(NOBODY, &["srun", "--jobid=1", "true"]);
    assert!(said.code == 1 && said.err.contains("permission denied"), "{said:?}");
    assert_eq!(c.say_as(NOBODY, &["srun", "-Q", "id", "-u"]).out, "65534\n");
    let script =
        "for size in 1e6 1e8; do srun -N1 -w node2 perl -e \"\\$x = 1 x $size; print qq(fits $size,)\"; done";
    let said = job(&c, "-N2 --mem=60M", script);
    assert!(said.contains("fits 1e6") && !said.contains("fits 1e8"), "{said}");
}
