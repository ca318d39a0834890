//! Files record the job that has created them.

use anyhow::{Result, ensure};
use brickyard_tests::fresh::Fresh;

use super::same;

/// The loop is long enough for the mount to create files under a delegation.
const JOB: &str = r#"
cd /mnt/brickyard/shared; echo old >before; mkdir -m 700 closed; mkdir -m 711 unlisted; mkdir many
sbatch -W -w node1 -o /dev/null --array 1-2 --wrap 'task=$SLURM_ARRAY_TASK_ID; echo new >before
    echo 1234 | tee open$task closed/$task >unlisted/$task; for name in $(seq 100); do : >many/$task.$name; done'
mv open2 renamed; cp renamed copy
"#;

/// Neither an attribute, a variable nor the name of a process makes a job's file.
const FORGERY: &str = r#"
cd /mnt/brickyard/shared; touch forged
setfattr -n user.brickyard.job -v 1.1 forged && exit 1
JOB_ID=1 SLURM_JOB_ID=1 BRICKYARD_RUN=1.1.1 touch forged-too
for file in forged*; do brickyard job of $file && exit 1; done; true
"#;

#[test]
fn files_know_their_job() -> Result<()> {
    let mut hosts = Fresh::installed(1, 1)?;
    ["ann", "bob"].into_iter().try_for_each(|user| hosts.add_user(user))?;
    hosts.sh("server1", "mkdir -m 1777 /mnt/brickyard/shared")?;
    hosts.sh_as("server1", "ann", JOB)?;
    hosts.sh_as("node1", "bob", FORGERY)?;

    let of = "cd /mnt/brickyard/shared; brickyard job of open1 renamed many/2.100 copy before";
    let done = hosts.run_as("server1", "ann", of)?.exited_with(&[1])?;
    let words = Vec::from_iter(done.text().split_whitespace().skip(3).map(str::to_owned));
    same(&words.join(" "), "1 1 open1 1 2 renamed 1 2 many/2.100")?;
    ensure!(done.error_text().matches("no job has created it").count() == 2, "{}", done.error_text());

    let names = |job: &str| {
        format!("brickyard job files {job} | grep -o '/mnt.*' | cut -d/ -f5- | grep -v many | xargs")
    };
    let all = "closed/1 closed/2 open1 renamed unlisted/1 unlisted/2";
    same(&hosts.sh_as("server1", "ann", &names("1"))?, all)?;
    same(&hosts.sh_as("server1", "ann", &names("1_2"))?, "closed/2 renamed unlisted/2")?;
    same(&hosts.sh_as("server1", "bob", &names("1"))?, "open1 renamed")?;
    let page = "curl -sS --noproxy '*' http://127.0.0.1:7080/jobs/1 | sed 's/<[^>]*>/ /g' | tr -s ' \\n' ' '";
    hosts.until("server1", page, "Files 206 Size 30 B")
}
