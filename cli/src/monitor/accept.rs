//! `brickyard accept`: the findings that no longer count against the cluster's health.

use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use health::Kind;
use serde_json::json;
use strum::VariantNames;
use wire::meta::{DesiredState, Order};
use wire::version::{Added, VERDICT};

use crate::admin::bricks::{order, print_result};
use crate::connect::connection::{self, Admin, ClusterOptions};
use crate::term::show::plain;

/// Options of `brickyard accept`.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Warnings as `brickyard status` names them, such as no_redundancy:namespace, or whole kinds [default: list them]
    findings: Vec<String>,
    /// Count them again; a kind ends the acceptance of all its findings
    #[arg(long, requires = "findings")]
    end: bool,
    #[command(flatten)]
    cluster: ClusterOptions,
}

fn kind_of(finding: &str) -> &str {
    finding.split(':').next().unwrap_or_default()
}

fn check(finding: &str) -> Result<()> {
    let name = kind_of(finding);
    let kind: Kind = name.parse().ok().with_context(|| {
        format!("{name:?} is not a kind of finding: use one of {}", Kind::VARIANTS.join(", "))
    })?;
    ensure!(
        !kind.is_missing_copy(),
        "{name} cannot be accepted, because data or a namespace server is missing"
    );
    ensure!(
        finding.len() <= DesiredState::MAX_FINDING_BYTES,
        "a finding has at most {} bytes",
        DesiredState::MAX_FINDING_BYTES
    );
    Ok(())
}

/// # Errors
/// The finding is invalid, or the cluster does not answer.
pub fn run(options: &Options) -> Result<ExitCode> {
    options.findings.iter().try_for_each(|finding| check(finding))?;
    let accepted = connection::runtime()?.block_on(async {
        let admin = Admin::of(&options.cluster)?;
        let status = admin.status().await?;
        let before = &status.desired.accepted;
        let mut orders = Vec::new();
        for given in &options.findings {
            if options.end {
                let meant =
                    Vec::from_iter(before.iter().filter(|one| *one == given || kind_of(one) == given));
                let kind = kind_of(given);
                ensure!(
                    !meant.is_empty() || !before.contains(kind),
                    "the whole kind is accepted: run `brickyard accept --end {kind}`"
                );
                ensure!(!meant.is_empty(), "{} is not accepted: see `brickyard accept`", plain(given));
                orders.extend(meant.into_iter().map(|one| Order::EndAcceptance(Added(one.clone()))));
            } else {
                ensure!(status.map.version() >= VERDICT, "run `brickyard upgrade finalize` first");
                let limit = DesiredState::MAX_ACCEPTED;
                ensure!(before.len() + orders.len() < limit, "at most {limit} findings can be accepted");
                orders.push(Order::Accept(Added(given.clone())));
            }
        }
        for one in orders {
            if let Some(why) = order(&admin, one).await? {
                bail!("unexpected reply from the namespace: {why:?}");
            }
        }
        Ok(admin.status().await?.desired.accepted.0)
    })?;
    let lines = Vec::from_iter(accepted.iter().map(|finding| format!("accepted: {}", plain(finding))));
    let text = if lines.is_empty() { "no finding is accepted".to_owned() } else { lines.join("\n") };
    print_result(&options.cluster, json!({ "accepted": accepted }), &text)
}
