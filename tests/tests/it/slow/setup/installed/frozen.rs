//! Jobs with frozen directories, in homes that `user add` has made.

use anyhow::{Result, bail, ensure};
use brickyard_tests::fresh::Fresh;
use brickyard_tests::page::{Step, steps};

use super::same;

const SNAPSHOTS: &str = "echo $(ls ~ann/.snapshots | wc -l) snapshots";

fn with_ann(servers: usize, nodes: usize) -> Result<Fresh> {
    let mut hosts = Fresh::installed(servers, nodes)?;
    hosts.add_user("ann")?;
    hosts.sh_as("server1", "ann", "mkdir -p project/results")?;
    Ok(hosts)
}

fn drain(hosts: &mut Fresh) -> Result<()> {
    hosts.until("server1", "echo left: $(squeue -h) none", "left: none")
}

fn has(text: &str, part: &str) -> Result<()> {
    ensure!(text.contains(part), "{part:?} is not in:\n{text}");
    Ok(())
}

#[test]
fn the_page_on_repeatable_jobs_works() -> Result<()> {
    let mut hosts = with_ann(1, 1)?;
    let mut output = String::new();
    for step in steps("user/repeatable-jobs.md")? {
        let mut run = |host: &str, line: &str| hosts.sh_as(host, "ann", &format!("cd project; {line}"));
        match step {
            Step::Save(host, path, text) => drop(run(&host, &format!("cat >{path} <<'END'\n{text}\nEND"))?),
            Step::Run(host, line) => output += &(run(&host, &line)? + "\n"),
            Step::Output(text) => {
                let printed = std::mem::take(&mut output);
                text.lines().try_for_each(|line| has(&printed, line))?;
            }
            Step::Event(_) => drain(&mut hosts)?,
            other => bail!("not expected on this page: {other:?}"),
        }
    }
    Ok(())
}

/// An environment with an editable install. Each task waits until two hosts have written a result.
const PROJECT: &str = r#"
cd project; mkdir src; python3 -m venv --without-pip ~/env; site=$(echo ~/env/lib/*/site-packages)
echo $PWD/src >$site/project.pth; echo 'VERSION = 1' | tee $site/library.py >src/model.py
cat >train.py <<'END'
import library, model, os, pathlib, socket, time
out = pathlib.Path("results", os.environ["SLURM_ARRAY_JOB_ID"])
out.mkdir(exist_ok=True)
text = f"{model.__file__} {model.VERSION} {library.VERSION} {os.environ['SEED']} {os.access('src', os.W_OK)}\n"
(out / f"{os.environ['SLURM_ARRAY_TASK_ID']}.{socket.gethostname()}").write_text(text)
while len({path.suffix for path in out.iterdir()}) < 2:
    time.sleep(0.1)
END
printf '#!/bin/sh\n~/env/bin/python train.py\n' >train.sh
SEED=42 sbatch --hold --exclusive --array 1-4 --freeze .,~/env --freeze-except results --retain 8d train.sh
head -c 3M /dev/urandom >large; sync large
qsub -sync y -cwd -b y -freeze . -retain 6d true
echo 'VERSION = 2' >src/model.py; rm -r ~/env train.py train.sh large
"#;

/// A kept submission has the end of its time in its name.
const A_WEEK_PASSES: &str = r#"
for file in /mnt/brickyard/.cluster/jobs/keys/*/kept.*; do
    IFS=. read _ job until snapshot <<<${file##*/}; mv $file ${file%/*}/kept.$job.$((until - 7 * 86400)).$snapshot
done
"#;

#[test]
fn an_array_runs_as_submitted_and_again_a_week_later() -> Result<()> {
    let mut hosts = with_ann(2, 1)?;
    hosts.sh_as("node1", "ann", PROJECT)?;
    hosts.sh_as("node1", "ann", "scontrol release 1")?;
    drain(&mut hosts)?;
    let expected = ["/mnt/brickyard/home/ann/project/src/model.py 1 1 42 False"; 4].join("\n");
    same(&hosts.sh_as("node1", "ann", "cat project/results/1/*")?, &expected)?;
    same(&hosts.sh("server1", SNAPSHOTS)?, "2 snapshots")?;
    let space = hosts.sh("server1", "brickyard snapshot space ~ann")?;
    ensure!(space.lines().any(|line| line.contains("job-frozen-") && line.contains("3.0 MiB")), "{space}");

    let masters = ["server1", "server2"];
    let active = hosts.sh("server1", "cat /mnt/brickyard/.cluster/master/active")?;
    let Some(old) = masters.into_iter().find(|name| active.contains(name)) else { bail!("{active}") };
    hosts.sh(old, "systemctl stop brickyard-master")?;
    hosts.sh("server1", A_WEEK_PASSES)?;
    hosts.until("server1", SNAPSHOTS, "1 snapshots")?;
    has(&hosts.run_as("node1", "ann", "brickyard job rerun 2")?.exited_with(&[1])?.error_text(), "not kept")?;
    let again = hosts.sh_as("server2", "ann", "brickyard job rerun --parsable 1")?;
    drain(&mut hosts)?;
    same(&hosts.sh_as("node1", "ann", &format!("cat project/results/{again}/*"))?, &expected)
}

#[test]
fn submissions_share_a_snapshot_until_something_changes() -> Result<()> {
    let mut hosts = with_ann(1, 1)?;
    // A busy machine can take longer for two submissions than a snapshot is shared.
    let script = r#"cd project; echo 1 >code
        submit() { sbatch -Q --hold --freeze . --freeze-except results --wrap 'cat code'; }
        newest() { brickyard job list | awk '{ name = $NF } END { print name }'; }
        until submit; first=$(newest); echo >>results/log; echo >>../notes; submit; [ $(newest) = $first ]; do sleep 1; done
        exec 3>>code; echo 2 >&3; submit; cat ~/.snapshots/$(newest)/project/code"#;
    same(&hosts.sh_as("node1", "ann", script)?, "1\n2")?;

    // The other commands, on all hosts, with no right left over from the making of the view.
    let look = "sh -c 'until [ -e results/edited ]; do touch results/begun; sleep 0.1; done; echo $(cat code; grep CapPrm /proc/self/status)'";
    for command in ["srun -N2 $freeze", "salloc -Q -N2 $freeze srun"] {
        let script = format!(
            "cd project; rm -f results/*; echo old >code; freeze='--freeze . --freeze-except results --retain 1h'
             (until [ -e results/begun ]; do sleep 0.1; done; echo new >code; touch results/edited) &
             {command} {look}; brickyard job rerun $(brickyard job list | awk '{{ job = $1 }} END {{ print job }}')"
        );
        same(&hosts.sh_as("node1", "ann", &script)?, &["old CapPrm: 0000000000000000"; 4].join("\n"))?;
    }
    Ok(())
}

/// Submits a job that would leave `/tmp/ran` on `node1`, runs `sabotage` as root there, and returns the job's error.
fn refusal_after(hosts: &mut Fresh, sabotage: &str) -> Result<String> {
    let submit =
        "qsub -terse -h -q all.q@node1 -wd /tmp -j y -o /dev/null -freeze ~/project/code -b y touch /tmp/ran";
    let job = hosts.sh_as("server1", "ann", &format!("rm -rf project; mkdir -p project/code; {submit}"))?;
    hosts.sh("node1", &format!("{sabotage}; qrls {job}"))?;
    hosts.until("server1", &format!("qstat -u ann | awk '$1 == {job}'"), "Eqw")?;
    hosts.sh("node1", "test ! -e /tmp/ran")?;
    let error = hosts.sh("server1", &format!("qstat -j {job} | grep 'error reason'"))?;
    has(&error, "can't freeze its directories on node1").map(|()| error)
}

#[test]
fn a_job_without_its_view_does_not_run() -> Result<()> {
    let mut hosts = with_ann(1, 1)?;
    has(&refusal_after(&mut hosts, "rmdir ~ann/.snapshots/job-frozen-*")?, "was deleted")?;
    let imitate = "mkdir /tmp/own; cp -a ~ann/.snapshots ~ann/project /tmp/own; mount --bind /tmp/own ~ann";
    has(&refusal_after(&mut hosts, imitate)?, "is no volume on this host")
}

#[test]
fn only_a_snapshot_is_mounted() -> Result<()> {
    let mut hosts = with_ann(1, 1)?;
    for link in [
        "rmdir project/code; ln -s /etc project/code",
        "rm -r project; mkdir -p /tmp/x/code; ln -s /tmp/x project",
    ] {
        has(&refusal_after(&mut hosts, &format!("cd ~ann; {link}"))?, "symbolic links")?;
    }
    Ok(())
}

#[test]
fn a_changed_link_leads_no_job_to_live_files() -> Result<()> {
    let mut hosts = with_ann(1, 1)?;
    let script = r#"mkdir old new; echo old >old/code; echo new >new/code; ln -s old current; cd current
        sbatch -Q -H -o ~/seen --freeze . --wrap 'cat code'
        srun --freeze . --retain 1h true
        sbatch -Q -H -o ~/named --freeze ~/current --wrap 'cat ~/current/code'
        srun -Q -H -D ~/current --freeze . cat code &
        until [ -n "$(squeue -h -j 4)" ]; do sleep 0.1; done; ln -sfn new ~/current; scontrol release 4; wait $!
        scontrol release 1,3; while [ -n "$(squeue -h)" ]; do sleep 0.1; done
        cat ~/seen; test ! -e ~/named; scontrol show job 3 | grep -o 'no longer leads'
        srun -D ~/old --freeze-from 2 --freeze ~/new true 2>&1 | grep -o 'has not frozen'"#;
    same(&hosts.sh_as("server1", "ann", script)?, "old\nold\nno longer leads\nhas not frozen")
}

#[test]
fn a_frozen_job_that_submits_itself_passes_its_view_on() -> Result<()> {
    let mut hosts = with_ann(1, 0)?;
    let script = r#"cd project; echo old >code
        printf '%s\n' '#!/bin/sh' '#SBATCH --freeze . --freeze-except results' 'cat code >>results/seen' \
            '[ $SLURM_JOB_ID = 2 ] || sbatch chain' >chain
        sbatch -H chain; echo new >code; scontrol release 1"#;
    hosts.sh_as("server1", "ann", script)?;
    drain(&mut hosts)?;
    same(&hosts.sh_as("server1", "ann", "cat project/results/seen")?, "old\nold")
}

#[test]
fn a_run_that_loses_its_view_runs_again() -> Result<()> {
    let mut hosts = with_ann(1, 1)?;
    let job =
        r#"[ "${SLURM_RESTART_COUNT:-0}" = 0 ] && touch ~/begun && sleep 900; cat ~/project/code >~/seen"#;
    let script = format!(
        "echo old >project/code; sbatch -W -w node1 --freeze project --wrap '{job}' & waiting=$!
         until [ -e begun ]; do sleep 0.1; done; mv project moved; mkdir project; echo new >project/code; wait $waiting"
    );
    hosts.sh_as("server1", "ann", &script)?;
    same(&hosts.sh_as("server1", "ann", "cat seen")?, "old")
}
