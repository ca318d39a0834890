//! What the HTTP server says to each request of `protocol`.
//!
//! 1. A request is for the node that has its source address. Other machines get nothing.
//! 2. A node's users cannot get its secrets: those go only to a port that needs root.
//! 3. A machine that takes a running node's address cannot get them either: they go only to a node whose daemon does
//!    not run.
//! 4. An installer that knows no stable names of disks gets no plan, because it could erase the wrong disk.

use std::fs::File;
use std::net::SocketAddr;

use anyhow::{Context, Result};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use vm::image::{self, Image};

use super::protocol::{self, Handover, Plan, Progress};
use super::{Shared, disks, settings};
use crate::inventory::{self, Group, Node};
use crate::presence;
use crate::records;

const OLD_INSTALLER: &str = "the installer of this image knows no serial numbers or WWNs; \
                             assign an image from a new `brickyard image build`";

pub enum Answer {
    Text(String),
    /// With its size.
    File(File, u64),
    Refusal(StatusCode, &'static str),
}

pub(super) fn answer(shared: &Shared, peer: SocketAddr, request: &Parts, body: &[u8]) -> Result<Answer> {
    let (method, path) = (&request.method, request.uri.path());
    let (site, nodes) = (&shared.site, shared.nodes());
    let listed = nodes.iter().find(|node| peer.ip() == node.address && shared.subnet.serves(node));
    // The file is read again, so that a setting counts from the moment that its command has returned.
    let node = listed.map(|node| Node::load(site, &node.name)).transpose()?.flatten();
    let Some(node) = node.filter(|node| peer.ip() == node.address) else {
        return Ok(Answer::Refusal(StatusCode::FORBIDDEN, "no node has this address"));
    };
    if ![protocol::SCRIPT, protocol::KERNEL, protocol::INITRD].contains(&path) {
        if peer.port() >= protocol::FIRST_UNPRIVILEGED_PORT {
            return Ok(Answer::Refusal(StatusCode::FORBIDDEN, "this is only for the installer"));
        }
        if presence::is_running(site, &node.name)? {
            return Ok(Answer::Refusal(StatusCode::CONFLICT, "the node's last boot still holds its lock"));
        }
    }
    let group = Group::load(site, &node.group)?;
    let image =
        || crate::image::find(site, &inventory::image_of(site, &node)?.context("the node has no image")?);
    Ok(match (method, path) {
        (&Method::GET, protocol::SCRIPT) if node.image.is_none() && group.image.is_none() => Answer::Text(
            "#!ipxe\necho Brickyard: this node has no image, and boots from its disk\nexit 1\n".into(),
        ),
        (&Method::GET, protocol::SCRIPT) => Answer::Text(script(shared, &node, &group, &image()?)?),
        (&Method::GET, protocol::KERNEL) => part(&image()?, image::KERNEL)?,
        (&Method::GET, protocol::INITRD) => part(&image()?, image::INITRD)?,
        (&Method::GET, protocol::DISK) => part(&image()?, image::DISK)?,
        (&Method::GET, protocol::PLAN) if !request.headers.contains_key(protocol::STABLE_NAMES) => {
            Answer::Refusal(StatusCode::CONFLICT, OLD_INSTALLER)
        }
        (&Method::GET, protocol::PLAN) => {
            Answer::Text(serde_json::to_string(&plan(shared, &node, &group, image()?)?)?)
        }
        (&Method::POST, protocol::SETTINGS) => {
            Answer::Text(serde_json::to_string(&settings::of(shared, &node, &group, &nodes)?)?)
        }
        (&Method::POST, protocol::REPORT) => {
            record(shared, &node, &serde_json::from_slice(body)?)?;
            Answer::Text(String::new())
        }
        _ => Answer::Refusal(StatusCode::NOT_FOUND, "there is no such request"),
    })
}

fn script(shared: &Shared, node: &Node, group: &Group, image: &Image) -> Result<String> {
    let (server, address) = (shared.subnet.server(), shared.subnet.address_of(node)?);
    let handover =
        Handover { server, mac: node.mac.clone(), address, image: image.name.parse()? }.to_options();
    let (options, kernel, initrd) = (settings::kernel_options(group), protocol::KERNEL, protocol::INITRD);
    Ok(format!(
        "#!ipxe\nkernel http://{server}{kernel} initrd=initrd {options} {handover}\ninitrd http://{server}{initrd}\nboot\n"
    ))
}

fn part(image: &Image, name: &str) -> Result<Answer> {
    let file = image.file(name)?.with_context(|| format!("the image {} has no {name}", image.name))?;
    let size = file.metadata()?.len();
    Ok(Answer::File(file, size))
}

fn plan(shared: &Shared, node: &Node, group: &Group, image: Image) -> Result<Plan> {
    let known = disks::known(&shared.site, node)?;
    Ok(Plan {
        cluster: shared.site.cluster().to_owned(),
        node: node.name.clone(),
        image: image.name.parse()?,
        system: image.description.disk,
        disk: node.disk.clone(),
        wipe: node.wipe,
        system_mib: group.system_mib,
        swap_mib: group.swap_mib,
        was_installed: known.was_installed,
        described: known.described.into_iter().collect(),
    })
}

fn record(shared: &Shared, node: &Node, Progress { report, described }: &Progress) -> Result<()> {
    // The disks are noted before the administrator can read of them.
    disks::note(&shared.site, node, report.stage, described)?;
    if presence::report(&shared.site, &node.name)?.as_ref() != Some(report) {
        tracing::info!(node = &*node.name, stage = ?report.stage, report = ?report.message, "installer");
        records::store(&shared.site.report(&node.name), report)?;
    }
    Ok(())
}
