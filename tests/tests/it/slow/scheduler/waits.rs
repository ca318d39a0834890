//! The commands that wait are woken by events. Each poll takes a minute here, which is longer than a script may take.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::fleet::Fleet;

const SLOW_POLLS: &str = "BRICKYARD_TEST_SLOW_POLLS";
/// The limit for four runs of a script. The shortest poll, that of a stream, takes a fifth of a minute.
const WITHIN: Duration = Duration::from_secs(45);

/// Each with its output.
const SCRIPTS: [(&str, &str); 12] = [
    ("sbatch -Q --wait -o /dev/null --wrap 'exit 3' || echo $?", "3"),
    ("sbatch -Q --wait -o /dev/null --array 1-50 --wrap :; echo done", "done"),
    ("qsub -terse -sync y -o /dev/null -j y -b y true >/dev/null; echo done", "done"),
    ("qsub -terse -now y -o /dev/null -j y -b y true >/dev/null; echo done", "done"),
    ("qrsh echo one", "one"),
    ("srun echo one", "one"),
    ("echo in | srun -N2 cat | xargs", "in in"),
    ("head -c 20M /dev/zero | srun cat | wc -c", "20971520"),
    ("salloc -Q -N2 brickyard srun hostname | sort | xargs", "node1 node2"),
    ("scancel $(salloc --no-shell 2>&1 | grep -oE '[0-9]+$'); echo done", "done"),
    ("salloc -Q -n2 bash -c 'seq 4 | xargs -P4 -I{} brickyard srun -Q -n1 sleep 0.2'; echo done", "done"),
    (
        "sbatch -Q -W -o out -n2 --wrap 'for _ in 1 2 3; do srun -Q -n2 sleep 0.2 & done; wait; echo in'; cat out",
        "in",
    ),
];

#[test]
fn no_command_waits_for_a_poll() -> Result<()> {
    let mut fleet = Fleet::start(&["ha", "ha", "ha"])?;
    for node in &mut fleet.nodes {
        node.master.set_env(SLOW_POLLS, "1");
        node.agent.set_env(SLOW_POLLS, "1");
    }
    fleet.start_masters(&[0], "")?;
    fleet.start_agents(&[1, 2])?;
    let functions = ["sbatch", "srun", "salloc", "scancel", "qsub", "qrsh"]
        .map(|name| format!("{name}() {{ brickyard {name} \"$@\"; }}\n"))
        .concat();
    // From the master's host, and from one that has an agent.
    for node in &fleet.nodes[..2] {
        for (script, expected) in SCRIPTS {
            let repeated = format!("export {SLOW_POLLS}=1\n{functions}for _ in 1 2 3 4; do {script}; done");
            let output =
                node.script(&repeated).limit(WITHIN).ok().with_context(|| format!("`{script}`"))?.text();
            ensure!(output.lines().eq([expected; 4]), "`{script}` prints {output:?}");
        }
    }
    fleet.finish()
}
