//! Sends the program and the steps to the nodes. It uses only [`Action::Run`], which every release of the daemon knows.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use super::local::{self, Interruption, Mounts, State, Step};
use crate::exec::{self, Action, Outcome};
use crate::{Site, records};

/// The shell's parent is the daemon, and the daemon's path is that of the installed program.
const FIND_PROGRAM: &str = r#"set -e; program=$(readlink /proc/$PPID/exe); program=${program% (deleted)}"#;
const RUN_STEP: &str = r#"exec "$program" upgrade node "$1""#;
/// The copy runs from the local disk, because the mount may have `noexec`. If it cannot run there, nothing is replaced.
const INSTALL: &str = r#"
prefix=${program%/bin/brickyard}
if [ "$prefix" = "$program" ]; then echo "the daemon runs $program, which is no PREFIX/bin/brickyard"; exit 1; fi
if dpkg-query --search "$program" >/dev/null 2>&1; then
  echo "$program belongs to a package: install the new package first, for example with brickyard node exec"; exit 1
fi
trap 'rm -f "$program.new"' EXIT
cp "$1" "$program.new"
chmod 755 "$program.new"
"$program.new" install --prefix "$prefix"
"#;
const CHECK_EVERY: Duration = Duration::from_millis(200);

/// The daemons of a cluster.
#[derive(Debug, Clone, Copy)]
pub struct Remote<'a> {
    pub site: &'a Site,
    /// How long one step may take on a node.
    pub limit: Duration,
}

/// The output on each node. The first failure becomes the error.
fn outputs(outcomes: BTreeMap<String, Outcome>) -> Result<BTreeMap<String, String>> {
    let output = |(node, outcome): (String, Outcome)| {
        outcome.check().with_context(|| node.clone())?;
        Ok((node, outcome.output))
    };
    outcomes.into_iter().map(output).collect()
}

impl Remote<'_> {
    fn script(&self, nodes: &[&str], script: &str, argument: &str) -> Result<BTreeMap<String, Outcome>> {
        let command =
            ["/bin/sh", "-c", &format!("{FIND_PROGRAM}\n{script}"), "sh", argument].map(str::to_owned);
        exec::send(self.site, nodes, Action::Run { command: command.into(), limit: self.limit })
    }

    /// Carries out a step on some nodes at once, and returns the output on each.
    pub fn run(&self, nodes: &[&str], step: &Step) -> Result<BTreeMap<String, String>> {
        outputs(self.script(nodes, RUN_STEP, &serde_json::to_string(step)?)?)
    }

    /// The nodes whose installed program is another than this one.
    pub fn lacking_program<'n>(&self, nodes: &[&'n str]) -> Result<Vec<&'n str>> {
        let (digest, outcomes) =
            (local::digest()?, self.script(nodes, RUN_STEP, &serde_json::to_string(&Step::Digest)?)?);
        let has_it = |node: &str| outcomes.get(node).is_some_and(|outcome| outcome.output.trim() == digest);
        Ok(nodes.iter().copied().filter(|node| !has_it(node)).collect())
    }

    /// Installs this program with its units.
    pub fn install(&self, nodes: &[&str]) -> Result<()> {
        let staged = self.site.upgrade().join("program");
        std::fs::copy(local::THIS_PROGRAM, &staged)
            .with_context(|| format!("cannot write {}", staged.display()))?;
        let path = staged.to_str().context("the path of the control directory is not UTF-8")?;
        let installed = self.script(nodes, INSTALL, path).and_then(outputs);
        installed.and(records::remove(&staged))
    }

    pub fn inspect(&self, nodes: &[&str], mounts: &Mounts) -> Result<BTreeMap<String, State>> {
        let parse = |(node, output): (String, String)| {
            let state =
                serde_json::from_str(&output).with_context(|| format!("{node} answers {output:?}"))?;
            Ok((node, state))
        };
        self.run(nodes, &Step::Inspect(mounts.clone()))?.into_iter().map(parse).collect()
    }

    /// Restarts the daemons of some nodes, and remounts those of `mounts` that need it.
    pub fn interrupt(&self, nodes: &[&str], mounts: &Mounts) -> Result<()> {
        let dir = self.site.upgrade();
        nodes.iter().try_for_each(|node| records::remove(&local::outcome_file(&dir, node)))?;
        let gate = records::lock(&local::gate(&dir))?;
        let step = Step::Detach(Interruption { mounts: mounts.clone(), dir: dir.clone() });
        let mut outcomes = self.script(nodes, RUN_STEP, &serde_json::to_string(&step)?)?;
        drop(gate);
        // The nodes that have begun are awaited even if another has failed, because they must not get jobs meanwhile.
        for (node, outcome) in outcomes.iter_mut().filter(|(_, outcome)| outcome.failure.is_none()) {
            *outcome = self.await_outcome(&dir, node)?;
        }
        outputs(outcomes).map(drop)
    }

    fn await_outcome(&self, dir: &Path, node: &str) -> Result<Outcome> {
        let path = local::outcome_file(dir, node);
        let Some(bytes) = files::request::wait_within(dir, CHECK_EVERY, self.limit, || records::read(&path))?
        else {
            let limit = self.limit.as_secs();
            return Ok(Outcome::failed(format!(
                "it has not reported in {limit} s; see {} there",
                local::LOG
            )));
        };
        records::remove(&path)?;
        serde_json::from_slice(&bytes).with_context(|| format!("{} is damaged", path.display()))
    }
}
