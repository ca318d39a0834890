//! The definitions of the QOS.

use plan::config::resources::Resource;
use queue::editor::document::new_object;
use queue::editor::forms::plain;
use toml_edit::{Item, value};

use super::source::{Record, Setting};
use super::wanted::{Role, Wanted, is_name};
use crate::slurm::accounts::entries::{QOS, strings};
use crate::slurm::accounts::fields::title;
use crate::slurm::accounts::qos::{Fault, set};

/// The remark for a setting that is not taken as a whole.
pub(super) fn remark(setting: &Setting, fault: Fault) {
    match fault {
        Fault::Invalid(reason) => setting.mistake(reason),
        Fault::Unsupported(reason) => setting.refuse(reason),
    }
}

/// Defines a QOS that `setting` names, if neither the import nor the cluster has it.
pub(super) fn require(wanted: &mut Wanted<'_>, setting: &Setting, name: &str) {
    if wanted.get(&QOS, name).is_none() && !wanted.site.qos.contains_key(name) && is_name(setting, name) {
        setting.differs(format!("the QOS {name} is unknown, so it is made without limits; see --qos"));
        wanted.entry(&QOS, name);
    }
}

/// A QOS's table of limits as the end of a quota rule, and the keys that a rule cannot have.
pub(super) fn quota(wanted: &mut Wanted<'_>, limits: &Item) -> (String, Vec<String>) {
    let mut parts = Vec::new();
    let mut rest = Vec::new();
    for (key, amount) in limits.as_inline_table().into_iter().flatten() {
        let resource = match key {
            "cpu" => "slots",
            "memory" => "h_vmem",
            "gpu" if wanted.resource(Resource::GPU, Role::Gres).is_ok() => Resource::GPU,
            _ => {
                rest.push(key.to_owned());
                continue;
            }
        };
        parts.push(format!("{resource}={}", plain(amount)));
    }
    (parts.join(","), rest)
}

/// Whether Slurm lets one QOS preempt another.
fn preempts(general: &Record) -> bool {
    let kind = general.take("PreemptType");
    if let Some(kind) = kind.filter(|kind| !kind.is("preempt/none preempt/qos preempt/partition_prio")) {
        kind.refuse("jobs are preempted only by QOS or by partition");
    }
    let is_by_qos = kind.is_some_and(|kind| kind.is("preempt/qos"));
    match general.take("PreemptMode") {
        Some(mode) if is_by_qos && !mode.is("REQUEUE") => {
            mode.differs("a preempted job is requeued, if it allows that")
        }
        Some(mode) if mode.is("GANG") => mode.refuse("jobs do not take turns on the same CPUs"),
        _ => {}
    }
    is_by_qos
}

pub(super) fn import(wanted: &mut Wanted<'_>, general: &Record, dump: &[Record]) {
    let preempts = preempts(general);
    let mut victims = Vec::new();
    for record in dump {
        let Some(head) = record.head("QOS") else { continue };
        let name = head.value.to_lowercase();
        let mut qos = new_object(&QOS, &name);
        for setting in record.own.iter().skip(1) {
            setting.is_taken.set(true);
            let is_preempt = title(&setting.key) == "Preempt";
            if is_preempt && !preempts {
                setting.refuse("Slurm ignores it too, without PreemptType=preempt/qos");
            } else if let Err(fault) = set(&mut qos, &setting.key, &setting.value) {
                remark(setting, fault);
            } else if is_preempt {
                victims.extend(strings(&qos, "preempt").into_iter().map(|name| (setting, name)));
            }
        }
        if wanted.get(&QOS, &name).is_some() {
            record.refuse("an earlier line defines this QOS");
        } else if is_name(head, &name) {
            *wanted.entry(&QOS, &name) = value(qos.into_inline_table());
        }
    }
    victims.iter().for_each(|(setting, name)| require(wanted, setting, name));
}
