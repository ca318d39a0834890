//! Services, virtual machines and images. The pages leave out what only an owner may read.

use queue::sample::VmUsage;
use queue::view::HostState;
use services::status::{Condition, Status as Service};

use super::{Context, UNKNOWN};
use crate::format::bytes;
use crate::observation::PublicImage;
use crate::web::page::{Page, Text, row};

pub(in crate::web) fn services(context: &Context) -> Page {
    let mut page = Page::new("Services", "Services");
    let Some(services) = context.seen.services.any() else { return page.with_note(UNKNOWN) };
    let line = |service: &Service| {
        let class = match service.state {
            Condition::Up => "good",
            Condition::Stopped | Condition::Unreadable => "",
            _ => "bad",
        };
        let up = format!("{} of {}", service.up(), service.wanted);
        let mut cells = row![
            &service.name,
            Text::styled(service.state, class),
            up,
            service.address.as_deref().unwrap_or_default()
        ];
        let running = service.instances.iter().map(|instance| &instance.host).collect();
        let hosts: [Vec<&String>; 3] =
            [running, service.standby.iter().collect(), service.failed.keys().collect()];
        cells.extend(hosts.map(|hosts| hosts.into_iter().map(|host| context.host(host)).collect()));
        cells
    };
    page.table(
        &["Service", "State", "Up", "Address", "Hosts", "Standby", "Failed on"],
        services.iter().map(line),
        "There are no services.",
    );
    page
}

/// What a VM's host has measured last.
fn usage_of(context: &Context, vm: &vm::Status) -> Option<VmUsage> {
    let host = context.seen.scheduler.any()?.hosts.get(vm.host.as_ref()?)?;
    host.details.vms.get(&vm.name).copied().filter(|_| host.state == HostState::Up)
}

pub(super) fn vm_table(context: &Context, is_meant: impl Fn(&vm::Status) -> bool, page: &mut Page) {
    let line = |vm: &vm::Status| {
        let class = match vm.state {
            vm::Condition::Running | vm::Condition::Migrating => "good",
            vm::Condition::Failed | vm::Condition::Unknown | vm::Condition::Paused => "bad",
            _ => "",
        };
        let (host, image) = (
            vm.host.as_ref().map(|host| context.host(host)).unwrap_or_default(),
            Text::link(&vm.image, "/images"),
        );
        let addresses = Vec::from_iter(vm.interfaces.iter().map(|card| card.shown_address())).join(" ");
        let usage = usage_of(context, vm);
        let percent = usage
            .and_then(|usage| usage.cores)
            .map(|cores| (100.0 * cores / f64::from(vm.cpus.max(1))).round() as u64);
        let cpu = percent.map(|percent| Text::with_meter(format!("{percent} %"), percent, 100));
        let memory = usage
            .map(|usage| Text::with_meter(bytes(usage.memory_bytes), usage.memory_bytes, vm.memory.bytes()));
        let emulation = vm.emulation_reason.as_ref().map(|reason| format!("emulated: {reason}"));
        let note = emulation.filter(|_| vm.note.is_empty()).unwrap_or_else(|| vm.note.clone());
        row![
            &vm.name,
            &vm.owner,
            Text::styled(vm.state, class),
            host,
            vm.cpus,
            cpu.unwrap_or_default(),
            bytes(vm.memory.bytes()),
            memory.unwrap_or_default(),
            image,
            addresses,
            note
        ]
    };
    let (vms, head) = (
        context.seen.vms.any(),
        &[
            "VM",
            "Owner",
            "State",
            "Host",
            "CPUs",
            "CPU used",
            "Memory",
            "Memory used",
            "Image",
            "Addresses",
            "Note",
        ],
    );
    page.table(
        head,
        vms.into_iter().flatten().filter(|vm| is_meant(vm)).map(line),
        vms.map_or(UNKNOWN, |_| "There are no VMs."),
    );
}

pub(in crate::web) fn vms(context: &Context) -> Page {
    let mut page = Page::new("VMs", "Virtual machines");
    vm_table(context, |_| true, &mut page);
    page
}

pub(in crate::web) fn images(context: &Context) -> Page {
    let mut page = Page::new("Images", "Images");
    let Some(images) = context.seen.images.any() else { return page.with_note(UNKNOWN) };
    let line = |PublicImage { name, owner, description }: &PublicImage| {
        let users = context.seen.vms.any().into_iter().flatten().filter(|vm| vm.image == *name).count();
        row![
            name,
            owner,
            description.kind(),
            bytes(description.virtual_size),
            &description.created,
            Text::link(users, "/vms")
        ]
    };
    page.table(
        &["Image", "Owner", "Format", "Disk size", "Created", "VMs"],
        images.iter().map(line),
        "There are no public images.",
    );
    page
}
