//! The dashboard's first page: its verdict and the largest consumers.

use anyhow::{Result, ensure};
use brickyard_tests::fleet::{Fleet, Node, ROOT, WORK};
use brickyard_tests::guests::as_user;

pub const SITE: &str = "http://127.0.0.1:7080";
pub const HEALTHY: &str = "The cluster is healthy";
/// A job that creates files in a directory whose name no page may show.
pub const BUSY_JOB: &str = "mkdir -m 777 secret-project
    echo 'i=0; while true >/mnt/brickyard/work/secret-project/$i; do i=$((i + 1)); done' >busy.sh";
pub const SUBMIT_BUSY_JOB: &str = r#"brickyard qsub -cwd -N "<script>busy" /mnt/brickyard/work/busy.sh"#;
pub const RULES: &str = r#"
mail_to = []
[rule]
background_paused.after = '0s'
queue_error.after = '0s'
service_down.after = '0s'
vm_failed.after = '0s'
host_down.after = '0s'
master_down.after = '0s'
metric.after = '0s'
[[metric]]
name = '<script>"x"'
above = 5
severity = 'critical'
"#;

/// The jobs of the queue fail in their prolog while the file `broken` exists.
pub fn create_queue(node: &Node) -> Result<()> {
    let queue = format!(
        "[[queue]]\nname = 'main.q'\nhosts = ['node*']\nslots = 12\nprolog = 'test ! -e {WORK}/broken'\n"
    );
    node.write(&format!("{ROOT}/config/queues.toml"), &queue)?;
    node.until("brickyard qstat -g c", "main.q").map(drop)
}

#[test]
fn a_job_that_creates_files_is_named_among_ten_quiet_ones() -> Result<()> {
    let mut fleet = Fleet::start(&["ha"])?;
    fleet.start_masters(&[0], "")?;
    fleet.start_agents(&[0])?;
    fleet.accept_its_size()?;
    let mut dashboard = fleet.start_dashboard(0, "")?;
    let node = &fleet.nodes[0];
    create_queue(node)?;
    node.sh("for job in $(seq 10); do brickyard qsub -cwd -b y -N quiet sleep 900; done")?;
    node.until("brickyard qstat -s r | grep -c quiet", "10")?;
    node.sh(BUSY_JOB)?;
    node.sh(&as_user("nobody", SUBMIT_BUSY_JOB))?;

    let first_row = format!("curl -s {SITE} | sed -n '/Largest consumers/,$p' | grep -m 1 '<td'");
    let row = node.until(&first_row, "busy")?;
    ensure!(["job 11 ", ">nobody<", ">node0<"].iter().all(|part| row.contains(part)), "{row}");
    let page = node.until(&format!("curl -s {SITE}"), HEALTHY)?;
    ensure!(!page.contains("secret-project") && !page.contains("<script>busy"), "{page}");

    // A dashboard without a credential cannot see a dead brick.
    let mut blind = node.machine.process(&format!("dashboard --root {ROOT} --listen 127.0.0.1:7081"));
    blind.start()?;
    let page = node.until("curl -s 127.0.0.1:7081", "storage (the dashboard runs without --cred FILE).")?;
    ensure!(!page.contains(HEALTHY), "{page}");
    blind.stop()?;
    dashboard.stop()
}
