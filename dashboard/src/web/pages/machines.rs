//! Services, virtual machines and images. The pages leave out what only an owner may read.

use queue::sample::VmUsage;
use queue::view::HostState;
use services::status::{Condition, Status as Service};

use super::{Context, UNKNOWN, facts};
use crate::format::{bytes, time};
use crate::observation::PublicImage;
use crate::web::page::{Block, Page, Text, row};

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

fn state_of(vm: &vm::Status) -> Text {
    let class = match vm.state {
        vm::Condition::Running | vm::Condition::Migrating => "good",
        vm::Condition::Failed | vm::Condition::Unknown | vm::Condition::Paused => "bad",
        _ => "",
    };
    Text::styled(vm.state, class)
}

fn cpu_used(context: &Context, vm: &vm::Status) -> Option<Text> {
    let percent = (100.0 * usage_of(context, vm)?.cores? / f64::from(vm.cpus.max(1))).round() as u64;
    Some(Text::with_meter(format!("{percent} %"), percent, 100))
}

/// The host knows only the memory of the QEMU process. That is no share of the guest's memory, and can exceed it.
fn qemu_memory(context: &Context, vm: &vm::Status) -> Option<Text> {
    usage_of(context, vm).map(|usage| bytes(usage.memory_bytes).into())
}

fn note_of(vm: &vm::Status) -> String {
    let emulation = vm.emulation_reason.as_ref().map(|reason| format!("emulated: {reason}"));
    emulation.filter(|_| vm.note.is_empty()).unwrap_or_else(|| vm.note.clone())
}

pub(super) fn vm_table(context: &Context, is_meant: impl Fn(&vm::Status) -> bool, page: &mut Page) {
    let line = |vm: &vm::Status| {
        row![
            Text::link(&vm.name, format!("/vms/{}", vm.name)),
            &vm.owner,
            state_of(vm),
            vm.host.as_ref().map(|host| context.host(host)).unwrap_or_default(),
            vm.cpus,
            cpu_used(context, vm).unwrap_or_default(),
            bytes(vm.memory.bytes()),
            qemu_memory(context, vm).unwrap_or_default(),
            Text::link(&vm.image, "/images"),
            Vec::from_iter(vm.interfaces.iter().map(|card| card.shown_address())).join(" "),
            note_of(vm)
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
            "Memory of QEMU",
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

pub(in crate::web) fn one_vm(context: &Context, name: &str) -> Page {
    let mut page = Page::new("VMs", format!("VM {name}"));
    let Some(vms) = context.seen.vms.any() else { return page.with_note(UNKNOWN) };
    let Some(vm) = vms.iter().find(|vm| vm.name == name) else {
        return Page::missing("There is no such VM.");
    };
    let mut tiles =
        vec![("State", state_of(vm)), ("CPUs", vm.cpus.into()), ("Memory", bytes(vm.memory.bytes()).into())];
    tiles.extend(cpu_used(context, vm).map(|used| ("CPU used", used)));
    tiles.extend(qemu_memory(context, vm).map(|used| ("Memory of QEMU", used)));
    page.blocks.push(Block::Tiles(tiles));
    let yes_or_no = |is_so: bool| Some(Text::from(if is_so { "yes" } else { "no" }));
    let disks = vm.data_disks.iter().map(|disk| format!("{} ({})", disk.name, bytes(disk.size.bytes())));
    let unless_empty = |text: String| (!text.is_empty()).then(|| Text::from(text));
    page.blocks.push(facts([
        ("Note", unless_empty(note_of(vm))),
        ("Owner", Some(vm.owner.as_str().into())),
        ("Host", vm.host.as_ref().map(|host| context.host(host))),
        ("Guest's host name", Some(vm.hostname.as_str().into())),
        ("Image", Some(Text::link(&vm.image, "/images"))),
        ("Root disk", vm.disk.map(|size| bytes(size.bytes()).into())),
        ("Data disks", unless_empty(Vec::from_iter(disks).join(", "))),
        ("Lab", vm.lab.as_ref().map(Text::from)),
        ("Cluster of VMs", vm.cluster.as_ref().map(Text::from)),
        ("Restarts after a fault", yes_or_no(vm.ha)),
        ("Protected from deletion", yes_or_no(vm.protected)),
        ("Lifetime ends", vm.expires_ms.map(|at_ms| time((at_ms / 1000).unsigned_abs()).into())),
    ]));
    page.heading("Network cards");
    let cards = vm.interfaces.iter().map(|card| row![&card.network, card.shown_address(), &card.mac]);
    page.table(&["Network", "Address", "MAC address"], cards, "The VM has no network card.");
    page
}

pub(in crate::web) fn images(context: &Context) -> Page {
    let mut page = Page::new("Images", "Images");
    let Some(images) = context.images.any() else { return page.with_note(UNKNOWN) };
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
