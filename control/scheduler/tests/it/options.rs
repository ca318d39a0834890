//! Options that were once accepted without their effect, and the words in which `sbatch` refuses a job.

use crate::cluster::{Cluster, eventually};

pub const TESTS: &[(&str, fn())] = &[
    ("options::sbatch_warns_and_refuses_in_slurms_words", sbatch_warns_and_refuses_in_slurms_words),
    ("options::qalter_gives_a_slurm_job_an_error_file", qalter_gives_a_slurm_job_an_error_file),
];

fn sbatch_warns_and_refuses_in_slurms_words() {
    let c = Cluster::stock(2);
    eventually("the host is known", || c.root().join("status/node1").exists().then_some(()));
    for (options, words) in [
        ("--qos=nosuch", "Invalid qos specification"),
        ("--reservation=nosuch", "Requested reservation is invalid"),
        ("--gres=gpu:1 --cpus-per-gpu=2 -c 1", "Invalid generic resource (gres) specification"),
        ("--constraint=a|b", "Invalid feature specification"),
        ("--mem=900T", "Requested node configuration is not available"),
        ("--tmp=900T", "Requested node configuration is not available"),
    ] {
        let line: Vec<&str> = ["sbatch", "--wrap", "true"].into_iter().chain(options.split(' ')).collect();
        let said = c.say(&line);
        assert!(said.code == 1 && said.err.trim_end().ends_with(words), "{options}: {said:?}");
        assert!(!said.err.contains("h_vmem"), "{options}: {said:?}");
    }
    c.script("mixed.sh", "#!/bin/sh\n#SBATCH --parsable -H\n#PBS -l walltime=5\ntrue\n");
    let said = c.say(&["sbatch", &c.file("mixed.sh").to_string_lossy()]);
    assert!(said.out == "1\n" && said.err.contains("line 3 of the script is ignored"), "{said:?}");
}

fn qalter_gives_a_slurm_job_an_error_file() {
    let c = Cluster::running(1);
    let id = c.say(&["sbatch", "--parsable", "-H", "--wrap", "echo bad >&2"]).out;
    c.ok(&format!("qalter -e errors {0}; qrls {0}", id.trim()));
    c.wait_text("errors", "bad\n");
}
