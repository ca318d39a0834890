//! Finds AMD's GPUs, in the order in which ROCm counts them.

use std::path::Path;

use files::Result;
use files::layout::exists;
use plan::hardware::Gpu;

use super::{short_kind, sysfs};

/// The GPUs of the compute driver whose render nodes this host has.
pub(super) fn find(root: &Path) -> Result<Vec<Gpu>> {
    let mut gpus = Vec::new();
    for (_, dir) in sysfs::numbered(&root.join("sys/class/kfd/kfd/topology/nodes"), "")? {
        let properties = match sysfs::text(&dir.join("properties")) {
            // The agent's cgroup has no access to this GPU.
            Err(error) if error.is_denied() => continue,
            read => read?,
        };
        let property = |key| sysfs::field(&properties, key)?.parse::<u32>().ok().filter(|value| *value > 0);
        // The processors are nodes too.
        let Some(minor) = property("simd_count").and(property("drm_render_minor")) else { continue };
        let file = format!("dev/dri/renderD{minor}");
        if !exists(&root.join(&file))? {
            continue;
        }
        let device = root.join(format!("sys/class/drm/renderD{minor}/device"));
        let mut kind = short_kind(&sysfs::text(&device.join("product_name"))?);
        if kind.is_empty() {
            kind = property("gfx_target_version").map(architecture).unwrap_or_default();
        }
        let node = sysfs::number(&device.join("numa_node"))?;
        gpus.push(Gpu { kind, files: vec![format!("/{file}")], uuid: String::new(), node });
    }
    Ok(gpus)
}

/// The compilers' name of an architecture: `gfx90a` for 90010.
fn architecture(version: u32) -> String {
    format!("gfx{}{:x}{:x}", version / 10_000, version / 100 % 100, version % 100)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::sysfs::tests::Tree;
    use super::*;

    #[test]
    fn render_nodes_come_in_the_order_of_the_compute_driver() {
        let tree = Tree::new();
        assert_eq!(find(tree.path()).unwrap(), []);
        for (node, simds, minor) in [(0, 0, 0), (2, 416, 130), (3, 416, 131), (10, 416, 129)] {
            let properties =
                format!("simd_count {simds}\ngfx_target_version 90010\ndrm_render_minor {minor}");
            tree.write(&format!("sys/class/kfd/kfd/topology/nodes/{node}/properties"), &properties);
        }
        // 128 is another maker's, and 131 is hidden from this host.
        (128..=130).for_each(|minor| tree.write(&format!("dev/dri/renderD{minor}"), ""));
        tree.write("sys/class/drm/renderD130/device/product_name", "AMD Instinct MI210");
        tree.write("sys/class/drm/renderD130/device/numa_node", "1");
        tree.write("sys/class/drm/renderD129/device/numa_node", "-1");
        let gpu = |kind: &str, file: &str, node| Gpu {
            kind: kind.into(),
            files: vec![file.into()],
            node,
            ..Gpu::default()
        };
        let expected =
            [gpu("mi210", "/dev/dri/renderD130", Some(1)), gpu("gfx90a", "/dev/dri/renderD129", None)];
        assert_eq!(find(tree.path()).unwrap(), expected);
    }
}
