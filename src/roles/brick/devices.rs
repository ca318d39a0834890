//! Tells the namespace which device each brick is on.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use cli::connect::connection::Admin;
use cli::term::errors;
use wire::id::BrickId;
use wire::meta::{ClusterRequest, Device};
use wire::version::{Added, HOST_EVENTS};

/// The interval of the poll for bricks that were admitted since.
const PAUSE: Duration = Duration::from_millis(500);

fn device_of(dir: PathBuf) -> Option<Device> {
    let (path, serial) = nodes::devices::disk_of(&dir)?;
    Some(Device {
        path: path.display().to_string(),
        serial: serial.filter(|serial| serial.len() <= Device::MAX_BYTES),
        dir: dir.to_str().filter(|dir| dir.len() <= Device::MAX_BYTES).map(str::to_owned),
    })
}

/// Reports each brick once, when this server has been admitted with it.
pub async fn report(
    admin: &Admin,
    running: &brick_server::Running,
    bricks: impl Fn() -> Vec<(BrickId, PathBuf)>,
) -> Infallible {
    let mut reported = BTreeSet::new();
    loop {
        tokio::time::sleep(PAUSE).await;
        let Some(map) = running.map().filter(|map| map.version() >= HOST_EVENTS) else { continue };
        let is_own = |brick: BrickId| {
            let boot = map.bricks.get(&brick).map(|known| known.boot);
            running.registrations().iter().any(|own| own.brick == brick && Some(own.boot) == boot)
        };
        for (brick, dir) in bricks() {
            if reported.contains(&brick) || !is_own(brick) {
                continue;
            }
            // A filesystem without a device of its own, such as one in memory, has nothing to report.
            if let Ok(Some(device)) = tokio::task::spawn_blocking(|| device_of(dir)).await
                && let Err(error) = admin.cluster(ClusterRequest::ReportDevice(Added((brick, device)))).await
            {
                tracing::debug!(%brick, "cannot report the device yet: {}", errors::one_line(&error));
                continue;
            }
            reported.insert(brick);
        }
    }
}
