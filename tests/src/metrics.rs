//! Reads a mount's counters from its Prometheus endpoint.

use anyhow::{Context, Result};

use crate::netns::Host;

/// The mount option that serves the counters on the loopback of the mount's host.
pub const MOUNT_OPTION: &str = ",metrics=127.0.0.1:9200";

/// A counter, such as `brick_calls`, of the mount on a host.
pub fn of_mount(host: &Host, name: &str) -> Result<u64> {
    let script = r"exec 3<>/dev/tcp/127.0.0.1/9200; printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3; cat <&3";
    let page = host.run("bash").args(["-ec", script]).ok()?.text();
    let prefix = format!("brickyard_mount_{name} ");
    let value = page.lines().find_map(|line| line.strip_prefix(&prefix));
    Ok(value.with_context(|| format!("no counter {name} in:\n{page}"))?.trim().parse()?)
}
