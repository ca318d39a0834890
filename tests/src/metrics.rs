//! Reads the counters of a mount or a server from its Prometheus endpoint.

use anyhow::{Context, Result};

use crate::HostCluster;
use crate::netns::Host;

/// The mount option that serves the counters on the loopback of the mount's host.
pub const MOUNT_OPTION: &str = ",metrics=127.0.0.1:9200";

/// The same address, for the option `--metrics` of a server.
pub const ADDRESS: &str = "127.0.0.1:9200";

/// All metrics of the process that serves them on a host.
pub fn page(host: &Host) -> Result<String> {
    let script = r"exec 3<>/dev/tcp/127.0.0.1/9200; printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3; cat <&3";
    Ok(host.run("bash").args(["-ec", script]).ok()?.text())
}

/// A counter, such as `brick_calls`, of the mount on a host.
pub fn of_mount(host: &Host, name: &str) -> Result<u64> {
    let page = page(host)?;
    let prefix = format!("brickyard_mount_{name}_total ");
    let value = page.lines().find_map(|line| line.strip_prefix(&prefix));
    Ok(value.with_context(|| format!("no counter {name} in:\n{page}"))?.trim().parse()?)
}

/// The sum of a counter over all bricks of a cluster.
pub fn of_bricks(cluster: &HostCluster, name: &str) -> Result<u64> {
    let prefix = format!("brickyard_brick_{name}_total{{");
    let mut sum = 0;
    for brick in &cluster.bricks {
        let page = page(brick.host())?;
        let value = page.lines().find_map(|line| line.strip_prefix(&prefix)?.split(' ').next_back());
        sum += value.with_context(|| format!("no counter {name} in:\n{page}"))?.parse::<u64>()?;
    }
    Ok(sum)
}
