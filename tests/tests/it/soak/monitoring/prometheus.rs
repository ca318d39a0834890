//! Debian's Prometheus and `promtool` against every role, the alert rules and the Grafana dashboard.

use anyhow::{Context, Result, ensure};
use brickyard_tests::fleet::{Fleet, Node};
use brickyard_tests::{HostCluster, Run, Shape};
use serde_json::Value;

const DIST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../dist");

fn query(node: &Node, expression: &str) -> Result<Vec<Value>> {
    let curl = node
        .machine
        .run("curl")
        .args(["-s", "127.0.0.1:9090/api/v1/query", "--data-urlencode"])
        .arg(format!("query={expression}"));
    let reply: Value = serde_json::from_slice(&curl.ok()?.stdout)?;
    reply["data"]["result"].as_array().cloned().with_context(|| format!("{expression}: {reply}"))
}

/// Starts every role with an exporter. Returns their addresses, the dashboard's last.
fn start_roles() -> Result<(Fleet, Vec<String>)> {
    let mut storage = HostCluster::prepare_with_bricks(Shape { bricks: 1, replicas: 1 })?;
    let mut targets = Vec::new();
    for process in [&mut storage.namespace, &mut storage.bricks[0]] {
        targets.push(format!("{}:9100", process.host().address()));
        process.stop()?;
        process.add_args(["--metrics", "0.0.0.0:9100"]);
        process.start()?;
    }
    let mut fleet = Fleet::on(storage, &["ha,metrics=127.0.0.1:9101"])?;
    fleet.nodes[0].master.add_args(["--metrics", "127.0.0.1:9102"]);
    fleet.nodes[0].agent.add_args(["--metrics", "127.0.0.1:9103"]);
    fleet.start_masters(&[0], "")?;
    fleet.start_agents(&[0])?;
    fleet.accept_its_size()?;
    targets.extend([9101, 9102, 9103, 7080].map(|port| format!("127.0.0.1:{port}")));
    Ok((fleet, targets))
}

#[test]
fn prometheus_scrapes_every_role() -> Result<()> {
    let (fleet, targets) = start_roles()?;
    let (node, mut dashboard) = (&fleet.nodes[0], fleet.start_dashboard(0, "")?);
    node.sh(r#"brickyard metric set '<script>"\' 3; brickyard qsub -b y -h true; head -c 99999 /dev/zero >f; sync f; cat f >/dev/null"#)?;
    let config = format!(
        "global: {{ scrape_interval: 1s }}\nrule_files: [{DIST}/prometheus/alerts.yml]\nscrape_configs: [{{ job_name: brickyard, static_configs: [{{ targets: {targets:?} }}] }}]"
    );
    node.write("/srv/prometheus.yml", &config)?;
    let args = [
        "--config.file=/srv/prometheus.yml",
        "--storage.tsdb.path=/srv/prometheus",
        "--web.listen-address=127.0.0.1:9090",
        "--log.level=error",
    ];
    let prometheus = node.machine.run("prometheus").args(args).start()?;
    for (expression, value) in [
        ("sum(up)", 6),
        ("brickyard_agent_custom", 3),
        ("brickyard_master_jobs_waiting", 1),
        ("max(brickyard_health)", 0),
    ] {
        node.until(
            &format!("curl -s 127.0.0.1:9090/api/v1/query -d 'query={expression}'"),
            &format!(",\"{value}\"]"),
        )?;
    }
    ensure!(query(node, "brickyard_agent_custom")?[0]["metric"]["name"] == "<script>\"\\");
    ensure!(query(node, "count by (role) (brickyard_request_duration_seconds_bucket)")?.len() == 3);

    for target in &targets {
        node.sh(&format!("curl -sf '{target}/metrics' >/srv/page; promtool check metrics </srv/page"))?;
    }
    Run::new("promtool")
        .args(["check", "rules", "--lint-fatal", &format!("{DIST}/prometheus/alerts.yml")])
        .ok()?;
    let rules = std::fs::read_to_string(format!("{DIST}/prometheus/alerts.yml"))?;
    let names = rules
        .split(|char: char| !char.is_ascii_alphanumeric() && char != '_')
        .filter(|word| word.starts_with("brickyard_"));
    // This machine may have no sensor, no GPU, and in a container no local filesystem. Its servers make no backups.
    for name in names
        .filter(|name| !["temperature", "gpu", "disk_used", "backup"].iter().any(|part| name.contains(part)))
    {
        ensure!(!query(node, name)?.is_empty(), "the rules use {name}, which nobody exports");
    }
    let grafana: Value = serde_json::from_slice(&std::fs::read(format!("{DIST}/grafana/brickyard.json"))?)?;
    let targets = grafana["panels"]
        .as_array()
        .into_iter()
        .flatten()
        .flat_map(|panel| panel["targets"].as_array().into_iter().flatten());
    let expressions = Vec::from_iter(
        targets
            .filter_map(|target| target["expr"].as_str())
            .filter(|expression| !expression.contains("temperature")),
    );
    ensure!(expressions.len() > 10);
    for expression in expressions {
        let has_data = || Ok(!query(node, &expression.replace("$__rate_interval", "1m"))?.is_empty());
        brickyard_tests::wait::until_true(expression, brickyard_tests::fleet::LIMIT, has_data)?;
    }
    drop(prometheus);
    dashboard.stop()?;
    fleet.finish()
}
