//! What the users and tools of a GPU department call beyond plain jobs and steps.

use serde_json::{Value, json};

use crate::cluster::{Cluster, eventually};
use crate::srun::{job, run, two_hosts};

pub const TESTS: &[(&str, fn())] = &[
    (
        "department::a_later_component_holds_the_job_and_takes_only_its_own_host",
        a_later_component_holds_the_job_and_takes_only_its_own_host,
    ),
    (
        "department::each_component_has_its_own_resources_and_row",
        each_component_has_its_own_resources_and_row,
    ),
    ("department::a_file_gives_each_rank_its_program", a_file_gives_each_rank_its_program),
    ("department::sbcast_copies_a_file_to_each_host", sbcast_copies_a_file_to_each_host),
    ("department::listings_have_the_form_of_json", listings_have_the_form_of_json),
    ("department::a_job_that_has_ended_runs_again", a_job_that_has_ended_runs_again),
    ("department::a_waiting_job_gets_other_hosts_and_gpus", a_waiting_job_gets_other_hosts_and_gpus),
    ("department::an_allocation_without_a_shell_takes_steps", an_allocation_without_a_shell_takes_steps),
    ("department::a_hint_gives_only_a_warning", a_hint_gives_only_a_warning),
    ("department::mail_comes_before_the_time_limit", mail_comes_before_the_time_limit),
    (
        "department::gpus_count_for_fair_share_and_against_a_budget",
        gpus_count_for_fair_share_and_against_a_budget,
    ),
];

/// Gives `node2` two GPUs and the feature `fast`.
fn with_gpus() -> Cluster {
    let c = two_hosts();
    let hosts = "resource = [{ name = 'fast', type = 'bool' }]\n[[host]]\nname = 'node2'\nresources = { gpu = 2, fast = true }\n";
    c.configure("hosts.toml", hosts);
    c.configure("scheduler.toml", "fair_share_tickets = 10000\n");
    eventually("the GPUs are known", || {
        (c.say(&["sbatch", "--test-only", "-G2", "--wrap", "true"]).code == 0).then_some(())
    });
    c
}

fn each_component_has_its_own_resources_and_row() {
    let c = with_gpus();
    let script = r#"#SBATCH -J lead -c2
#SBATCH hetjob
#SBATCH -J first --gres=gpu:1
#SBATCH hetjob
#SBATCH -J second --gres=gpu:1
        echo $SLURM_HET_SIZE $SLURM_JOB_NODELIST_HET_GROUP_2
        squeue -h -o '%i %j %C %b'
        say='echo $SLURM_PROCID/$SLURM_NTASKS $SLURM_JOB_NAME c$SLURM_CPUS_PER_TASK g$CUDA_VISIBLE_DEVICES'
        srun sh -c "$say" : --export=ALL,X=1 sh -c "$say x\$X" : sh -c "$say" | sort
        srun --het-group=2 sh -c "$say"
        srun --het-group=3 true"#;
    let expected = "3 node2\n1+0 lead 2 N/A\n1+1 first 1 gres:gpu:1\n1+2 second 1 gres:gpu:1\n\
                    0/3 lead c2 g\n1/3 first c g0 x1\n2/3 second c g1\n0/1 second c g1\n\
                    srun: error: Unable to create step for job 1: it has no component 3\n";
    assert_eq!(job(&c, "", script), expected);
    c.wait_accounted(1, 1);
    assert_eq!(
        run(&c, "sacct -nXP -j 1 -o JobID,JobName,AllocCPUS"),
        "1+0|lead|2\n1+1|first|1\n1+2|second|1\n"
    );
    assert_eq!(run(&c, "srun -Q -l echo a : -n2 echo b | sort"), "0: a\n1: b\n2: b\n");
}

fn a_later_component_holds_the_job_and_takes_only_its_own_host() {
    let c = two_hosts();
    for (option, reason) in
        [("-H", "JobHeldUser"), ("-d afterok:1", "Dependency"), ("--begin=now+1hour", "BeginTime")]
    {
        let script =
            format!("id=$(sbatch --parsable -n1 : {option} --wrap true); squeue -h -j $id -o %r | uniq");
        assert_eq!(run(&c, &script), format!("{reason}\n"));
    }
    assert!(run(&c, "sbatch -A a : -A b --wrap true; true").contains("--account=b cannot be honoured"));
    assert!(run(&c, "scancel 1+1; true").contains("name 1"));
    let script =
        "sbatch -Q -w node2 --mem=10 : --exclusive -w node1 --mem=30 --wrap 'touch up; await over'; await up
                  srun -Q -I10 -w node2 touch over";
    assert_eq!(run(&c, script), "");
    c.wait_accounted(4, 1);
    assert!(run(&c, "seff 4").contains("of 40.00 MB"));
}

fn a_file_gives_each_rank_its_program() {
    let c = two_hosts();
    c.script("programs", "\u{feff}# Saved on Windows\r\n0 echo lead\r\n* echo worker %t %o\r\n");
    let script = "srun -l --multi-prog programs more | sort; echo '0 true' >few; srun --multi-prog few";
    let said = job(&c, "-n3", script);
    assert!(
        said.starts_with("0: lead more\n1: worker 1 0 more\n2: worker 2 1 more\nsrun: error: "),
        "{said}"
    );
    assert!(said.ends_with("rank 1 has no command\n"), "{said}");
}

fn sbcast_copies_a_file_to_each_host() {
    let c = two_hosts();
    let script = r#"
        head -c 3000000 /dev/urandom >'a file'; chmod 750 'a file'; touch -d @1000 'a file'; mkdir to
        sbcast -p 'a file' to && cmp 'a file' to/* && stat -c '%n %a %Y' to/*
        echo other >'a file'; sbcast 'a file' to 2>&1 | grep -c 'exists on'; wc -c to/*
        sbcast -f 'a file' to && cat to/*
        sacct -nP -j $SLURM_JOB_ID.0 -o JobName,NNodes,NTasks"#;
    assert_eq!(job(&c, "-N2 -n4", script), "to/a file 750 1000\n2\n3000000 to/a file\nother\nsbcast|2|2\n");
}

fn listings_have_the_form_of_json() {
    let c = with_gpus();
    let read = |line: &str| -> Value { serde_json::from_str(&run(&c, line)).unwrap() };
    assert_eq!(read("squeue --json")["jobs"], json!([]));
    run(
        &c,
        "sbatch -J 'a\"b' -t 5 --gres=gpu:1 --mem=10 --wrap 'srun touch up; await over; exit 3'; await up; sbatch -H -a 1-3 --wrap true",
    );
    for line in ["squeue --json -S i", "scontrol show job --json"] {
        let jobs = &read(line)["jobs"];
        assert_eq!(
            [&jobs[0]["name"], &jobs[0]["job_state"], &jobs[0]["tres_per_node"]],
            [&json!("a\"b"), &json!(["RUNNING"]), &json!("gres/gpu:1")]
        );
        assert_eq!(jobs[0]["time_limit"], json!({ "set": true, "infinite": false, "number": 5 }));
        assert_eq!(jobs[0]["job_resources"]["nodes"]["allocation"][0]["name"], "node2");
        assert_eq!([&jobs[1]["array_task_string"], &jobs[1]["state_reason"]], ["1-3", "JobHeldUser"]);
    }
    let node = &read("scontrol --json show node node2")["nodes"][0];
    assert_eq!(
        [&node["state"], &node["gres"], &node["alloc_cpus"]],
        [&json!(["MIXED"]), &json!("gpu:2"), &json!(1)]
    );
    let entry = &read("sinfo --json -n node2")["sinfo"][0];
    assert_eq!(
        [&entry["nodes"]["nodes"], &entry["cpus"]["idle"], &entry["partition"]["name"]],
        [&json!(["node2"]), &json!(1), &json!("all.q")]
    );
    run(&c, "touch over");
    c.wait_accounted(1, 1);
    let ended = &read("sacct --json -j 1")["jobs"][0];
    assert_eq!(
        [&ended["state"]["current"], &ended["exit_code"]["return_code"]["number"]],
        [&json!(["FAILED"]), &json!(3)]
    );
    assert_eq!(ended["steps"][1]["step"], json!({ "id": "1.0", "name": "touch" }));
}

fn a_job_that_has_ended_runs_again() {
    let mut c = two_hosts();
    run(&c, "X=kept sbatch -W -a 1-2 --wrap 'echo $X $SLURM_RESTART_COUNT >>runs.$SLURM_ARRAY_TASK_ID'");
    c.kill_master();
    c.start_master();
    assert_eq!(run(&c, "scontrol requeue 1_2"), "");
    c.wait_accounted(1, 3);
    assert_eq!(run(&c, "cat runs.1 runs.2"), "kept\nkept\nkept 1\n");
    assert_eq!(
        ["", "-D"].map(|all| run(&c, &format!("sacct -nXP {all} -j 1_2 -o JobID"))),
        ["1_2\n", "1_2\n1_2\n"]
    );
    assert!(run(&c, "scontrol requeue 77; true").contains("Invalid job id"));
}

fn a_waiting_job_gets_other_hosts_and_gpus() {
    let c = with_gpus();
    for (id, (change, expected)) in (1..).zip([
        ("Features=fast", "node2"),
        ("ReqNodeList=node2", "node2"),
        ("Gres=gpu:2", "node2 0,1"),
        ("NumNodes=2", "2 hosts"),
    ]) {
        let line =
            "[ $SLURM_NNODES = 1 ] && echo $SLURM_NODELIST $CUDA_VISIBLE_DEVICES || echo $SLURM_NNODES hosts";
        let script = format!(
            "sbatch -Q -H -o out --wrap '{line}'; scontrol update JobId={id} {change}; scontrol release {id}"
        );
        assert_eq!(run(&c, &script), "");
        c.wait_accounted(id, 1);
        assert_eq!(c.text("out").unwrap().trim(), expected, "{change}");
    }
}

fn an_allocation_without_a_shell_takes_steps() {
    let c = two_hosts();
    let script = "salloc --no-shell -N2; srun --jobid=1 echo here; squeue -h -o %T; scancel 1; ls";
    assert_eq!(run(&c, script), "salloc: Granted job allocation 1\nhere\nhere\nRUNNING\nawait\n");
    c.wait_gone(1);
}

fn a_hint_gives_only_a_warning() {
    let c = two_hosts();
    let said = job(&c, "--switches=1 --contiguous", "srun --cpu-freq=high echo runs");
    assert_eq!((said.matches("has no effect").count(), said.lines().last()), (3, Some("runs")), "{said}");
}

fn mail_comes_before_the_time_limit() {
    let c = Cluster::stock(1);
    let mailer = c.script("sendmail", &format!("#!/bin/sh\ncat >>{}\n", c.file("mail").display()));
    c.ok("chmod +x sendmail");
    c.configure("scheduler.toml", &format!("[mail]\nsendmail = '{mailer}'\n"));
    c.ok("qmod -d all.q");
    run(&c, "sbatch --mail-type=TIME_LIMIT_50 --wrap 'sleep 600'");
    // Slurm's commands count in minutes.
    c.ok("qalter -l h_rt=6 1; qmod -e all.q");
    c.wait_accounted(1, 1);
    let mail = eventually("the mail", || c.text("mail").filter(|mail| mail.contains("Subject:")));
    assert!(mail.matches("Subject:").count() == 1 && mail.contains("50"), "{mail}");
}

fn gpus_count_for_fair_share_and_against_a_budget() {
    let c = with_gpus();
    let accounts =
        "sacctmgr -iQ add account lab fairshare=1; sacctmgr -iQ add account gpus,cpus parent=lab fairshare=1
                    sacctmgr -iQ add user $(id -un) account=gpus,cpus";
    assert_eq!(run(&c, accounts), "");
    let both = "sbatch -Q -A gpus -G2 --wrap 'sleep 2'; sbatch -Q -A cpus -c2 --wrap 'sleep 2'";
    assert_eq!(run(&c, both), "");
    c.wait_accounted(1, 1);
    c.wait_accounted(2, 1);
    c.ok("qmod -d all.q");
    run(&c, "sbatch -A gpus -G1 --wrap true; sbatch -A cpus --wrap true");
    assert_eq!(run(&c, "sprio -h -S -Y -o '%i %o'"), "4 cpus\n3 gpus\n");
    let tree =
        run(&c, "sshare -nP -o Account,User,FairShare | awk -F'|' '!$2 && $3 { print $1, ($3 > 0.5) }'");
    assert_eq!(tree, " lab 0\n  cpus 1\n  gpus 0\n");
    let used = "sreport -nP -t seconds -T gres/gpu cluster AccountUtilizationByUser start=now-1hour end=now format=Account,Login,Used";
    assert_eq!(
        run(&c, &format!("{used} | awk -F'|' '!$2 {{ print $1, ($3 >= 2) }}'")),
        "root 1\nlab 1\ncpus 0\ngpus 1\n"
    );
    assert_eq!(run(&c, "sacctmgr -iQ modify account lab set GrpTRESMins=gres/gpu=0"), "");
    eventually("the budget holds", || {
        (run(&c, "squeue -h -j 3 -o %r") == "AssocGrpGRESMinutes\n").then_some(())
    });
}
