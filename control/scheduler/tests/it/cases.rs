//! Job scripts in the forms that people write, from `tests/cases`. Each is submitted from an empty directory to a stock
//! cluster with four slots and the project `physics`.

use std::path::Path;

use crate::cluster::{Cluster, Said, eventually};

pub const TESTS: &[(&str, fn())] = &[
    ("cases::grid_engine_scripts_get_what_they_ask_for", grid_engine_scripts_get_what_they_ask_for),
    ("cases::grid_engine_scripts_wait_for_the_right_things", grid_engine_scripts_wait_for_the_right_things),
    ("cases::slurm_scripts_get_slurms_defaults", slurm_scripts_get_slurms_defaults),
    ("cases::pbs_scripts_get_the_defaults_of_pbs", pbs_scripts_get_the_defaults_of_pbs),
    ("cases::traps_in_the_text_are_avoided", traps_in_the_text_are_avoided),
    ("cases::traps_in_the_meaning_are_avoided", traps_in_the_meaning_are_avoided),
    ("cases::what_cannot_be_honoured_is_refused_by_name", what_cannot_be_honoured_is_refused_by_name),
];

const CASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cases");

/// A case that has been accepted.
struct Case<'a> {
    cluster: &'a Cluster,
    file: &'a str,
    id: u64,
    warnings: String,
    /// `qstat -j` before the job has started.
    details: String,
}

fn cluster() -> Cluster {
    let c = Cluster::stock(4);
    c.configure("users.toml", "[[project]]\nname = 'physics'\n");
    c.configure("scheduler.toml", "[mail]\nsendmail = '/bin/true'\n");
    c
}

fn qsub(c: &Cluster, file: &str, options: &str) -> Said {
    c.sh(&format!("mkdir -p {file}; cd {file}; greet() {{\n echo hello\n}}; export -f greet; CASE_MARK=here qsub {options} {CASES}/{file}"))
}

impl<'a> Case<'a> {
    fn submit(cluster: &'a Cluster, file: &'a str) -> Case<'a> {
        let said = qsub(cluster, file, "-h -terse");
        assert_eq!(said.code, 0, "{file}: {said:?}");
        let id = said.out.trim().split('.').next().unwrap().parse().unwrap();
        let details =
            cluster.ok(&format!("qstat -j {id}")).split_whitespace().collect::<Vec<_>>().join(" ") + " ";
        cluster.ok(&format!("qrls {id}"));
        Case { cluster, file, id, warnings: said.err, details }
    }

    /// Runs it to its end, with this many tasks that all succeed.
    #[track_caller]
    fn run(cluster: &'a Cluster, file: &'a str, tasks: usize) -> Case<'a> {
        Case::submit(cluster, file).finish(tasks)
    }

    #[track_caller]
    fn finish(self, tasks: usize) -> Self {
        self.cluster.wait_gone(self.id);
        let lines = self.cluster.wait_accounted(self.id, tasks);
        assert!(
            lines.len() == tasks && lines.iter().all(|line| line[11..13] == ["0", "0"]),
            "{}: {lines:?}",
            self.file
        );
        self
    }

    /// `ID` in the name and the text stands for the job's number.
    #[track_caller]
    fn says(&self, name: &str, text: &str) -> &Self {
        let [name, text] = [name, text].map(|written| written.replace("ID", &self.id.to_string()));
        assert_eq!(
            self.cluster.text(&format!("{}/{name}", self.file)),
            Some(text),
            "{name} of {}",
            self.file
        );
        self
    }

    #[track_caller]
    fn shows(&self, facts: &[&str]) -> &Self {
        facts.iter().for_each(|fact| {
            assert!(self.details.contains(&format!("{fact} ")), "{fact} in {}", self.details)
        });
        self
    }

    #[track_caller]
    fn warns(&self, text: &str) -> &Self {
        assert!(self.warnings.contains(text), "{}: {}", self.file, self.warnings);
        self
    }
}

fn grid_engine_scripts_get_what_they_ask_for() {
    let c = cluster();
    Case::run(&c, "sge-serial-limits.sh", 1)
        .shows(&["hard resource_list: h_rt=600,mem_free=1G"])
        .says("One_Core.oID", "slots=1\n");
    Case::run(&c, "sge-smp-mail.sh", 1).says("warp.out", "slots=2 hosts=1 pe=smp\n");
    assert_eq!(c.ok("qstat -s z | awk '$1 == 2 { print $NF }'"), "2\n");
    let project = Case::run(&c, "sge-project.sh", 1);
    project.says("sge-project.sh.oID", "grant.07 all.q\n");
    assert!(c.ok(&format!("qacct -j {}", project.id)).contains("project      physics"));
    let array = Case::run(&c, "sge-array-throttle.sh", 6);
    (1..=6).for_each(|task| {
        _ = array.says(&format!("sge-array-throttle.sh.oID.{task}"), &format!("task {task} of 6\n"))
    });
    c.ok("mkdir -p sge-log-directory.sh/logs");
    Case::run(&c, "sge-log-directory.sh", 1)
        .says("logs/gather.oID", "out\n")
        .says("logs/gather.eID", "err\n");
    Case::run(&c, "sge-no-space.sh", 1).shows(&["mail_options: abe"]).says("sge-no-space.sh.oID", "err\n");
    Case::run(&c, "sge-soft-queue.sh", 1)
        .shows(&["hard resource_list: h_rt=3600"])
        .says("sge-soft-queue.sh.oID", "7.1 fast\n");
    Case::run(&c, "sge-python.py", 1).says("sge-python.py.oID", "job ID\n");
    Case::run(&c, "sge-several-on-a-line.sh", 1).shows(&["notify: TRUE"]).says("Fit.oID", "Fit 2\n");
    Case::run(&c, "sge-context.sh", 1).shows(&["context: allow=EF", "hard resource_list: h_rt=3600"]);
}

fn grid_engine_scripts_wait_for_the_right_things() {
    let c = cluster();
    let earlier = c.submit(&["-N", "step2-align.v2"], "sleep 300\n");
    c.submit(&["-h", "-N", "step2"], "true\n");
    c.wait_state(earlier, "r");
    c.ok("mkdir -p sge-pipeline-step.sh/logs");
    let (step, exclusive) = (Case::submit(&c, "sge-pipeline-step.sh"), Case::submit(&c, "sge-exclusive.sh"));
    assert!(c.ok(&format!("qstat -j {}", exclusive.id)).contains("other jobs run on the host"));
    assert_eq!([step.id, exclusive.id].map(|id| c.states(id)), [["hqw"], ["qw"]]);
    c.ok(&format!("qdel {earlier}"));
    step.finish(1).says("logs/count.txt", "counted\n");
    exclusive.finish(1).says("Whole-Host.oID", "slots=2\n");
}

fn slurm_scripts_get_slurms_defaults() {
    let c = cluster();
    Case::run(&c, "slurm-serial.sh", 1)
        .shows(&["job_name: map_reads", "hard resource_list: h_rt=600,h_vmem=400M"])
        .says("map_reads.txt", "here as ID\nerr\n");
    Case::run(&c, "slurm-serial.sh", 1).says("map_reads.txt", "here as ID\nerr\n");
    Case::run(&c, "slurm-short-options.sh", 1)
        .shows(&["job_name: solve-2core", "h_rt=300", "smp range: 2"])
        .says("ID.out", "mark here\n");
    let array = Case::run(&c, "slurm-array-from-zero.sh", 4);
    array
        .shows(&["job-array tasks: 0-3:1", "maximum concurrency: 2"])
        .says("check_ID_0.out", "index 0\n")
        .says("check_ID_3.err", "");
    assert!(c.ok(&format!("qacct -j {} -t 0", array.id)).contains("taskid       0 "));
}

fn pbs_scripts_get_the_defaults_of_pbs() {
    let c = cluster();
    let array = Case::run(&c, "pbs-torque-array.sh", 4);
    array
        .shows(&["job_name: Lab6", "h_rt=300,h_vmem=1G", "maximum concurrency: 2"])
        .says("part.1", "Lab6 1\n")
        .says("Lab6.oID.4", "");
    Case::run(&c, "pbs-nodefile.sh", 1).shows(&["smp range: 2"]).says("sum.out", "lines 2 queue all.q\n");
    Case::run(&c, "pbs-no-space.sh", 1)
        .shows(&["h_rt=30,h_vmem=400M counted per host: h_vmem", "smp range: 2"])
        .says("heat.txt", "mark here\n");
    Case::run(&c, "pbs-separate-requests.sh", 2)
        .shows(&["h_vmem=1G", "smp range: 2"])
        .says("calls.1", "cpus 2\n")
        .says("calls.2", "cpus 2\n");
    Case::run(&c, "pbs-python.py", 2).says("seed.1", "seed 1\n").says("seed.2", "seed 2\n");
    Case::run(&c, "pbs-template.sh", 1).warns("line 6 of the script: -k").says("plain.oID", "mark none\n");
}

fn traps_in_the_text_are_avoided() {
    let c = cluster();
    Case::run(&c, "trap-crlf.sh", 1).warns("CR LF").says("result.txt", "done\n");
    Case::run(&c, "trap-bom.sh", 1).says("marked.eID", "");
    Case::run(&c, "trap-options-after-command.sh", 1).says("late.oID", "done\n");
    Case::run(&c, "trap-sbatch-after-command.sh", 1).shows(&["job_name: too_late", "h_rt=600"]);
    Case::run(&c, "trap-apostrophe-in-comment.sh", 1).says("remark.oID", "done\n");
    Case::run(&c, "trap-range-with-colon.sh", 3).shows(&["job-array tasks: 1-3:1"]);
    Case::run(&c, "trap-two-dialects.sh", 2)
        .warns("line 2 of the script is ignored")
        .says("engines.oID.2", "engine 2\n");
    assert_eq!(qsub(&c, "trap-name-with-digit.sh", "-h").code, 0);
    assert!(c.ok("qstat -j 5e8f0c && qdel 5e8f0c").contains("has deleted job"));
    let names = "qstat -xml | python3 -c 'import sys, xml.etree.ElementTree as E; print([n.text for n in E.parse(sys.stdin).iter(\"JB_name\")])'";
    assert_eq!(c.ok(names), "[]\n");
    assert_eq!(qsub(&c, "trap-xml.sh", "").code, 0);
    assert_eq!(c.ok(names), "['R&D_run_with_a_long_name']\n");
}

fn traps_in_the_meaning_are_avoided() {
    let c = cluster();
    let late = Case::submit(&c, "trap-time-in-seconds.sh");
    Case::run(&c, "trap-exported-function.sh", 1)
        .says("trap-exported-function.sh.oID", "hello\n")
        .says("trap-exported-function.sh.eID", "");
    Case::run(&c, "trap-bash-without-S.sh", 1).says("trap-bash-without-S.sh.oID", "bash ran it\n");
    Case::run(&c, "trap-memory-per-slot.sh", 1)
        .shows(&["h_vmem=400m"])
        .says("trap-memory-per-slot.sh.oID", "fits\n");
    let missing = Case::submit(&c, "trap-log-directory-missing.sh");
    c.wait_state(missing.id, "Eqw");
    assert!(
        c.ok(&format!("qstat -j {}", missing.id)).contains("nowhere/")
            && !c.file("trap-log-directory-missing.sh/nowhere").exists()
    );
    c.wait_gone(late.id);
    let account = c.ok(&format!("qacct -j {}", late.id));
    assert!(account.contains("\nfailed       37 ") && account.contains("\nexit_status  137 "), "{account}");
    late.says("trap-time-in-seconds.sh.oID", "");
    c.configure("queues.toml", "[[queue]]\nname = 'all.q'\n");
    assert!(qsub(&c, "trap-bash-without-S.sh", "-verify").err.contains("ignores the script's #! line"));
}

fn what_cannot_be_honoured_is_refused_by_name() {
    let c = Cluster::stock(4);
    // A cluster that looks for GPUs knows the resource `gpu`.
    c.configure("scheduler.toml", "find_gpus = false\n");
    eventually("the host is known", || c.root().join("status/node1").exists().then_some(()));
    for (file, names) in [
        ("sge-project.sh", ["physics", "line 3"]),
        ("sge-queue-on-absent-host.sh", ["all.q@node-0-99", "line 5"]),
        ("sge-time-with-days.sh", ["2:0:0:0", "line 4"]),
        ("slurm-gpu.sh", ["\"gpu\"", "line 3"]),
        ("slurm-misspelt.sh", ["--parition", "line 2"]),
        ("trap-en-dash.sh", ["not a hyphen", "line 3"]),
        ("trap-name-with-slash.sh", ["fetch_(data/ref.fa)", "line 2"]),
    ] {
        let said = qsub(&c, file, "");
        assert!(
            said.code == 1 && said.out.is_empty() && names.iter().all(|name| said.err.contains(name)),
            "{file}: {said:?}"
        );
    }
    assert_eq!(c.ok("qstat"), "");
    let tested = include_str!("cases.rs");
    for case in std::fs::read_dir(Path::new(CASES)).unwrap().map(|entry| entry.unwrap().file_name()) {
        assert!(tested.contains(&format!("{case:?}")), "{case:?} has no test");
    }
}
