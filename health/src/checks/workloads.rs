//! The services and the virtual machines.

use files::words::counted;
use services::status::{Condition, Status};

use super::Report;
use crate::finding::{Finding, Kind, Severity};
use crate::remedy::{Remedy, operand};

fn service(service: &Status) -> Option<Finding> {
    let name = &service.name;
    let (severity, message) = match service.state {
        Condition::Up | Condition::Stopped if service.error.is_none() => return None,
        Condition::Unreadable => (
            Severity::Warning,
            format!("the service {name} cannot be checked, because this user may not read its file"),
        ),
        Condition::Degraded => (
            Severity::Warning,
            format!("the service {name} has {} of {} instances", service.up(), service.wanted),
        ),
        Condition::Up | Condition::Stopped | Condition::Invalid => {
            (Severity::Warning, format!("the file of the service {name} is invalid"))
        }
        Condition::Starting | Condition::Failed | Condition::Down => {
            (Severity::Critical, format!("the service {name} is down"))
        }
    };
    let (advice, verb) = match service.error.is_none() && !service.failed.is_empty() {
        true => ("Try again on the hosts where the service has failed.", "start"),
        false => ("Show the service's instances and errors.", "show"),
    };
    let remedy = Remedy::new(advice, format!("brickyard service {verb} {}", operand(name)));
    Some(Finding::new(severity, Kind::ServiceDown, name, message).with([remedy]))
}

pub(super) fn services(services: &[Status]) -> Report {
    let up = services.iter().filter(|service| service.state == Condition::Up).count();
    let mut report = Report {
        findings: services.iter().filter_map(service).collect(),
        summary: format!("{} up", counted(up, "service", "services")),
        ..Report::default()
    };
    report.add_figures([("services", services.len() as u64), ("services_up", up as u64)]);
    report
}

fn vm(vm: &vm::Status) -> Option<Finding> {
    let note = format!("{:.200}", vm.note).replace(char::is_control, " ");
    let show = Remedy::new("Show the cause.", format!("brickyard vm show {}", operand(&vm.name)));
    let (kind, problem, remedy) = match vm.state {
        vm::Condition::Failed => {
            let start = Remedy::new("Start the VM again.", "brickyard vm start").with_operand(&vm.name);
            (Kind::VmFailed, format!("has failed: {note}"), start)
        }
        vm::Condition::Paused => {
            (Kind::VmFailed, "is paused, because its disk cannot be used".to_owned(), show)
        }
        vm::Condition::Waiting if vm.ha => (Kind::VmFailed, format!("is down: {note}"), show),
        vm::Condition::Waiting => (Kind::VmWaits, "waits for a host".to_owned(), show),
        _ => return None,
    };
    Some(
        Finding::warning(kind, &vm.name, format!("the VM {} of {} {problem}", vm.name, vm.owner))
            .with([remedy]),
    )
}

pub(super) fn vms(vms: &[vm::Status]) -> Report {
    let running =
        vms.iter().filter(|vm| matches!(vm.state, vm::Condition::Running | vm::Condition::Migrating)).count();
    // The finding about its host or the master says why a VM's state is unknown.
    let unknown = || vms.iter().filter(|vm| vm.state == vm::Condition::Unknown);
    let mut report = Report {
        findings: vms.iter().filter_map(vm).collect(),
        summary: format!("{} running", counted(running, "VM", "VMs")),
        unknown: unknown().map(|vm| (Kind::VmFailed, vm.name.clone())).collect(),
        awaited: unknown().map(|vm| format!("the VM {}", vm.name)).collect(),
        ..Report::default()
    };
    let failed = report.findings.iter().filter(|finding| finding.kind == Kind::VmFailed).count();
    report.add_figures([
        ("vms", vms.len() as u64),
        ("vms_running", running as u64),
        ("vms_failed", failed as u64),
    ]);
    report
}
