//! The values of resources that `qstat -F` and `qhost -F` show.
//!
//! The first letter of a prefix says who has the value: `g` the cluster, `h` the host, `q` the queue. The second says what it
//! is: `c` what is left of a consumable, `l` a figure from the agent, `f` a setting.

use plan::allocation::MEMORY;
use plan::config::resources::{Kind, Value};
use plan::config::settings::Settings;
use plan::planner::InstanceView;
use queue::message::HostStatus;
use queue::usage::show_bytes;

/// A prefix, a name and a value.
pub(crate) type Resource = (String, String, String);

/// What an agent reports, by Grid Engine's names. It is empty for a host that has never had one.
pub(crate) fn load_values(status: &HostStatus) -> Vec<(&'static str, String)> {
    let (load, cores) = (status.load_avg, status.cores.max(1));
    let swap_free = status.swap_total_bytes.saturating_sub(status.swap_used_bytes);
    let values = [
        ("arch", status.arch.clone()),
        ("num_proc", cores.to_string()),
        ("m_socket", status.sockets.to_string()),
        ("m_core", status.physical_cores.to_string()),
        ("m_thread", cores.to_string()),
        ("load_avg", format!("{load:.6}")),
        ("np_load_avg", format!("{:.6}", load / f64::from(cores))),
        ("mem_total", show_bytes(status.mem_total_bytes)),
        ("mem_free", show_bytes(status.mem_available_bytes)),
        ("mem_used", show_bytes(status.mem_total_bytes.saturating_sub(status.mem_available_bytes))),
        ("swap_total", show_bytes(status.swap_total_bytes)),
        ("swap_free", show_bytes(swap_free)),
        ("swap_used", show_bytes(status.swap_used_bytes)),
    ];
    values.into_iter().filter(|_| !status.arch.is_empty()).collect()
}

/// What a new VM gets on a host with QEMU: `kvm`, `tcg` or `none`. With it comes the reason if KVM does not work there.
pub(crate) fn accelerator(settings: &Settings, status: &HostStatus) -> Option<(String, Option<String>)> {
    let host = status.virtualization.as_ref()?;
    let used = host.accelerator(settings.machines.hypervisor().accelerator);
    Some((used.map_or("none".into(), |used| used.to_string()), host.kvm_fault.clone()))
}

/// Collects the resources that are `wanted`, or all.
struct Listing<'a> {
    settings: &'a Settings,
    wanted: &'a [String],
    /// Grid Engine's `qhost` writes counts with six decimals.
    has_decimals: bool,
    lines: Vec<Resource>,
}

impl Listing<'_> {
    fn text(&mut self, prefix: &str, name: &str, value: String) {
        let is_it = |wanted: &String| {
            wanted == name || self.settings.resource(wanted).is_some_and(|(known, _)| known == name)
        };
        if self.wanted.is_empty() || self.wanted.iter().any(is_it) {
            self.lines.retain(|(_, other, _)| other != name);
            self.lines.push((prefix.to_owned(), name.to_owned(), value));
        }
    }

    fn value(&mut self, prefix: &str, name: &str, value: &Value) {
        let name = if name == MEMORY { "h_vmem" } else { name };
        let kind = self.settings.resource(name).map_or(Kind::Int, |(_, kind)| kind);
        let text = match (kind, value.amount()) {
            (Kind::Time, Some(time)) if prefix.ends_with('f') => {
                format!("{:02}:{:02}:{:02}", time / 3600, time / 60 % 60, time % 60)
            }
            (Kind::Memory, Some(bytes)) => show_bytes(bytes),
            (Kind::Int, Some(count)) if self.has_decimals => format!("{count}.000000"),
            _ => kind.show(value),
        };
        self.text(prefix, name, text);
    }

    fn host(&mut self, name: &str, status: &HostStatus) {
        load_values(status).into_iter().for_each(|(name, value)| self.text("hl", name, value));
        let own = self.settings.host(name).into_iter().flat_map(|host| &host.resources);
        own.for_each(|(name, value)| self.value("hf", name, value));
    }
}

/// The resources of a host. `instance` is any of its queue instances.
pub(crate) fn of_host(
    settings: &Settings,
    name: &str,
    status: &HostStatus,
    instance: Option<&InstanceView>,
    wanted: &[String],
) -> Vec<Resource> {
    let mut listing = Listing { settings, wanted, has_decimals: true, lines: Vec::new() };
    listing.host(name, status);
    if let Some((used, fault)) = accelerator(settings, status) {
        listing.text("hl", "vm_accelerator", used);
        fault.into_iter().for_each(|fault| listing.text("hl", "vm_kvm_fault", fault));
    }
    for (name, (scope, left)) in instance.into_iter().flat_map(|instance| &instance.left_on_host) {
        listing.value(&format!("{scope}c"), name, &Value::Amount(*left));
    }
    listing.lines
}

/// The resources of a queue instance.
pub(crate) fn of_instance(
    settings: &Settings,
    status: &HostStatus,
    instance: &InstanceView,
    wanted: &[String],
) -> Vec<Resource> {
    let mut listing = Listing { settings, wanted, has_decimals: false, lines: Vec::new() };
    listing.host(&instance.host, status);
    listing.text("qf", "qname", instance.queue.clone());
    listing.text("qf", "hostname", instance.host.clone());
    if let Some(queue) =
        settings.queue_index(&instance.queue).map(|queue| settings.queue_on(queue, &instance.host))
    {
        listing.text("qf", "tmpdir", queue.tmpdir.clone());
        listing.text("qf", "seq_no", queue.seq_no.to_string());
        queue
            .resources
            .iter()
            .chain(&queue.limits)
            .for_each(|(name, value)| listing.value("qf", name, value));
    }
    listing.text("qc", "slots", instance.free.to_string());
    for (name, (scope, left)) in &instance.left {
        listing.value(&format!("{scope}c"), name, &Value::Amount(*left));
    }
    listing.lines
}
