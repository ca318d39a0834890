//! The variables by which CUDA and ROCm find the GPUs of a job.
//!
//! 1. The n-th entry of each list names the job's n-th GPU, as that of `SLURM_JOB_GPUS` does.
//! 2. The libraries count only the GPUs that they can open. A job with denied devices therefore has numbers from 0.

use queue::grant::{Grant, GrantedGpu};
use queue::steps::host::{VISIBLE_AMD_GPUS as ROCM, VISIBLE_GPUS as CUDA};

/// The host's numbers of a job's GPUs. `None` if it has none.
pub(super) fn host_numbers(grant: &Grant) -> Option<String> {
    let numbers: Vec<u32> = grant.gpus.iter().map(|granted| granted.number).collect();
    Some(super::binding::list(&numbers, ",")).filter(|list| !list.is_empty())
}

/// Replaces the grant's `CUDA_VISIBLE_DEVICES`, which has the host's numbers. A host without GPUs gets none of these.
pub(super) fn variables(grant: &Grant) -> Vec<(&'static str, String)> {
    let Some(granted) = grant.variables.get(CUDA) else { return Vec::new() };
    if granted.is_empty() {
        return vec![(ROCM, String::new())];
    }
    if grant.gpus.is_empty() {
        return Vec::new();
    }
    let name = |(place, granted): (usize, &GrantedGpu)| match &granted.gpu.uuid {
        uuid if !uuid.is_empty() => uuid.clone(),
        _ if grant.denied_devices.is_empty() => granted.number.to_string(),
        _ => place.to_string(),
    };
    let names = grant.gpus.iter().enumerate().map(name).collect::<Vec<_>>().join(",");
    let has_file = |start: &str| {
        grant.gpus.iter().flat_map(|granted| &granted.gpu.files).any(|file| file.starts_with(start))
    };
    if has_file("/dev/dri/") {
        // HIP reads CUDA's variable too, and counts within the list of ROCm.
        let places: Vec<u32> = (0..).take(grant.gpus.len()).collect();
        return vec![(ROCM, names), (CUDA, super::binding::list(&places, ","))];
    }
    // By default CUDA puts the fastest GPU first, and the host numbers them by their bus.
    let order = has_file("/dev/nvidia").then(|| ("CUDA_DEVICE_ORDER", "PCI_BUS_ID".to_owned()));
    [(CUDA, names)].into_iter().chain(order).collect()
}

#[cfg(test)]
mod tests {
    use plan::hardware::Gpu;

    use super::*;

    /// A grant of the GPUs 2 and 3.
    fn grant(file: &str, uuid: &str, is_confined: bool) -> Grant {
        let gpu = |number: u32| {
            let uuid = if uuid.is_empty() { String::new() } else { format!("{uuid}{number}") };
            GrantedGpu { number, gpu: Gpu { files: vec![format!("{file}{number}")], uuid, ..Gpu::default() } }
        };
        Grant {
            gpus: vec![gpu(2), gpu(3)],
            variables: [(CUDA.to_owned(), "2,3".to_owned())].into(),
            denied_devices: is_confined.then(|| format!("{file}0")).into_iter().collect(),
            ..Grant::default()
        }
    }

    fn shown(grant: &Grant) -> String {
        let short =
            |(name, value): (&str, String)| format!("{}={value}", name.replace("_VISIBLE_DEVICES", ""));
        variables(grant).into_iter().map(short).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn each_library_gets_the_names_that_it_knows() {
        for (file, uuid, is_confined, expected) in [
            ("/dev/nvidia", "", false, "CUDA=2,3 CUDA_DEVICE_ORDER=PCI_BUS_ID"),
            ("/dev/nvidia", "", true, "CUDA=0,1 CUDA_DEVICE_ORDER=PCI_BUS_ID"),
            ("/dev/nvidia", "MIG-", true, "CUDA=MIG-2,MIG-3 CUDA_DEVICE_ORDER=PCI_BUS_ID"),
            ("/dev/dri/renderD13", "", false, "ROCR=2,3 CUDA=0,1"),
            ("/dev/dri/renderD13", "", true, "ROCR=0,1 CUDA=0,1"),
            ("/dev/other", "", false, "CUDA=2,3"),
        ] {
            let grant = grant(file, uuid, is_confined);
            assert_eq!(shown(&grant), expected);
            assert_eq!(host_numbers(&grant).as_deref(), Some("2,3"));
        }
    }

    #[test]
    fn a_job_without_gpus_sees_none_of_its_hosts() {
        let on_gpu_host = Grant { variables: [(CUDA.to_owned(), String::new())].into(), ..Grant::default() };
        assert_eq!(shown(&on_gpu_host), "ROCR=");
        assert_eq!(host_numbers(&on_gpu_host), None);
        assert_eq!(shown(&Grant::default()), "");
    }
}
