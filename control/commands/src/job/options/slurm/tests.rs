//! What Slurm's options ask for, and how wrong ones are refused.
#![allow(clippy::unwrap_used)]

use plan::config::SLOTS_MAX;

use super::*;
use crate::job::options::text;

fn job(line: &str) -> Result<Options, Refused> {
    for_job(&getopt::parse(&[OPTIONS], text::split(line).unwrap(), true).unwrap().0, "default")
}

/// The slots, the hosts, the GPUs and the other requests. `/host` marks what counts for each host.
fn gist(line: &str) -> String {
    let o = job(line).unwrap();
    let mut words = Vec::new();
    if let Some(pe) = &o.parallel {
        words.push(format!("{} {}", pe.name, pe.range()));
        words.extend(pe.per_host.map(|slots| format!("{slots}/host")));
    }
    words.extend(o.hosts.map(|range| match range.max {
        SLOTS_MAX => format!("hosts={}-", range.min),
        max => format!("hosts={}-{max}", range.min),
    }));
    if let Some(gpus) = &o.gpus {
        words.extend(gpus.kind.clone());
        let counts = [("", gpus.total), ("/host", gpus.per_host), ("/task", gpus.per_task)];
        words.extend(counts.into_iter().filter_map(|(unit, count)| Some(format!("gpus={}{unit}", count?))));
    }
    let asked = |asked: &ResourceRequest| {
        format!("{}={}{}", asked.name, asked.value, if asked.per_host { "/host" } else { "" })
    };
    words.extend(o.hard.iter().map(asked));
    words.join(" ")
}

#[test]
fn the_last_option_of_a_name_wins_whole() {
    assert_eq!(
        gist("--gres=a:1 --gres=b:2 --mem=1 --mem-per-cpu=2 -t 9 -t 0:30"),
        "b=2/host h_vmem=2097152 h_rt=60"
    );
    let o = job("-d afterok:1 --dependency= -J 'a/b' -o '%x:$HOME'").unwrap();
    assert_eq!((o.conditions, o.name.as_deref(), o.stdout.as_deref()), (None, Some("a_b"), Some("%x:$HOME")));
    assert_eq!(o.slurm.unwrap().name, "a/b");
}

#[test]
fn nodes_and_tasks_become_slots() {
    for (line, expected) in [
        ("-N3 -n1", ""),
        ("-N2 -n4 -c2", "mpi 8 4/host"),
        ("-N2 -n3", "mpi 3 hosts=2-2"),
        ("-N1-4 -n3 -c2", "mpi 6 hosts=1-3"),
        ("-N2-4 --ntasks-per-node=2", "mpi 4-8 2/host hosts=2-4"),
        ("-N2-4 --use-min-nodes", "mpi 2 1/host"),
        ("-N1-4 -n8 --ntasks-per-node=4", "mpi 8 4/host"),
        ("-N1-99999999999 -c2", "mpi 2- 2/host hosts=1-50000"),
        ("-N2 -n16 --overcommit", "mpi 2 1/host"),
        ("--mincpus=4", "smp 4"),
        ("-N2 -n3 --mincpus=4", "mpi 8 4/host"),
        ("-B 2:3", "smp 6"),
        ("-N2 --sockets-per-node=2", "mpi 4 2/host"),
        ("--sockets-per-node=2", ""),
        ("-w a,b,a -n1", "hostname=(a|b)"),
    ] {
        assert_eq!(gist(line), expected, "{line}");
    }
}

#[test]
fn nodes_tasks_and_cpus_follow_from_gpus() {
    for (line, expected) in [
        ("--gres=gres:gpu:1g.5gb:2", "1g.5gb gpus=2/host"),
        ("--gres=gpu:K80", "K80 gpus=1/host"),
        ("--gpus-per-node=0", ""),
        ("--gpus=1 -n4", "smp 4 gpus=1"),
        ("--gpus=a100:4", "mpi 1-4 1/host hosts=1- a100 gpus=4"),
        ("--gpus=4 --gpus-per-node=2", "mpi 2 1/host gpus=2/host"),
        ("-N2 --gpus=3", "mpi 2 1/host gpus=3"),
        ("-n4 --gpus=4", "mpi 4 hosts=1- gpus=4"),
        ("-n4 --gpus-per-task=1", "mpi 4 hosts=1- gpus=4 gpus=1/task"),
        ("-N2 -n3 --gpus-per-task=1", "mpi 3 hosts=2-2 gpus=3 gpus=1/task"),
        ("-N2 --ntasks-per-node=2 --gpus-per-task=2", "mpi 4 2/host gpus=8 gpus=2/task"),
        ("-n3 --ntasks-per-node=2 --gpus-per-task=1", "mpi 4 2/host gpus=2/host"),
        ("-N2 --gres=gpu:4 --gpus-per-task=2", "mpi 4 2/host gpus=4/host"),
        ("--gpus-per-task=2", "gpus=2 gpus=2/task"),
        ("--sockets-per-node=2 --gpus-per-socket=2", "gpus=4/host"),
        ("-N1 --gpus=2 --ntasks-per-gpu=2", "smp 4 gpus=2"),
        ("-n4 --ntasks-per-gpu=2", "mpi 4 hosts=1- gpus=2"),
        ("-N2 --gpus=3 --ntasks-per-gpu=2", "mpi 6 hosts=2-2 gpus=3"),
        ("--gres=gpu:2 --cpus-per-gpu=3", "smp 6 gpus=2/host"),
        ("--gpus=2 --cpus-per-gpu=3", "mpi 6 hosts=1- gpus=2"),
        ("-n2 --gpus-per-task=2 --cpus-per-gpu=3", "mpi 12 hosts=1- gpus=4 gpus=2/task"),
        ("-n12 --gres=gpu:1 --mem-per-gpu=1000", "mpi 12 gpus=1/host"),
    ] {
        assert_eq!(gist(line), expected, "{line}");
        assert_eq!(job(line).unwrap().conflicts, [""; 0], "{line}");
    }
}

#[test]
fn options_for_gpus_must_agree() {
    for (line, cause, fallback) in [
        ("--gpus=3 --gpus-per-node=2 -N1", "not a multiple", "gpus=3"),
        ("--gpus=4 --gpus-per-node=2 -N1", "need --nodes=2", "gpus=4"),
        ("-N1 -n3 --gpus=2 --gpus-per-task=1", "need --ntasks=2", "smp 3 gpus=3 gpus=1/task"),
        ("-N1 -n3 --ntasks-per-gpu=2", "not a multiple", "smp 3 gpus=2"),
        ("--gres=gpu:1 --cpus-per-gpu=4 -c2", "mutually exclusive", "smp 2 gpus=1/host"),
    ] {
        assert!(job(line).unwrap().conflicts.concat().contains(cause), "{line}");
        assert_eq!(gist(line), fallback, "{line}");
    }
    for (line, cause) in [
        ("-N2 --gpus=1", "less than --nodes"),
        ("--gpus-per-socket=1", "--sockets-per-node"),
        ("--mem-per-gpu=1G", "needs GPUs"),
        ("--ntasks-per-gpu=2", "needs --gpus"),
        ("--gres=gpu:a100:1,gpu:v100:1", "one type"),
        ("--gres=gpu:", "takes a number"),
        ("--gres=gpu::1", "empty type"),
    ] {
        let refused = job(line).unwrap_err();
        assert!(refused.option == "gres" && refused.text.contains(cause), "{line}: {refused:?}");
    }
}

#[test]
fn a_job_keeps_the_options_that_its_variables_and_steps_need() {
    let kept = |line: &str| {
        let options = job(line).unwrap().slurm.unwrap().options;
        options.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(
        kept("-n2 --gpus-per-task=a100:1 -m block:cyclic"),
        "distribution=block:cyclic gpus-per-task=a100:1 ntasks=2"
    );
    assert_eq!(
        kept("--hint=nomultithread --cpu-bind=v,cores"),
        "cpu-bind=v,cores hint=nomultithread threads-per-core=1"
    );
    assert_eq!(kept("--hint=nomultithread -B '2:*:2'"), "sockets-per-node=2 threads-per-core=2");
    let with_x11 = for_job(&[("x11", String::new())], "job").unwrap();
    assert_eq!(with_x11.slurm.unwrap().options["x11"], "all");
}

#[test]
fn lists_of_hosts_and_tasks_have_slurms_forms() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("hosts");
    std::fs::write(&file, "n1*2 # first\nn1\nn[2-3]\n").unwrap();
    for option in ["-w", "-F"] {
        let line = format!("{option} {}", file.display());
        assert_eq!(gist(&line), "mpi 3 1/host hostname=(n1|n2|n3)");
        assert_eq!(job(&line).unwrap().slurm.unwrap().nodelist, "n[1-3]");
    }
    assert_eq!(job("-x /no/such/file").unwrap_err().option, "exclude");
    for list in ["[1-3]", "1-3,", "[1,2,3]%2"] {
        assert_eq!(job(&format!("-a {list}")).unwrap().array.unwrap().range.to_string(), "1-3:1");
    }
}

#[test]
fn an_option_that_cannot_be_honoured_is_refused_by_name() {
    for line in ["--priority=5", "--reboot", "--distribution=plane=2", "--constraint=[a*2&b*1]"] {
        assert!(job(line).unwrap_err().text.starts_with(&format!("{line} cannot be honoured")), "{line}");
    }
    for line in ["--nodes=2-1", "--nodes=1-x", "--exclusive=all", "--ntasks=4 -N2 --ntasks-per-node=1"] {
        assert!(job(line).unwrap_err().text.starts_with(line.split(' ').next().unwrap()), "{line}");
    }
    for list in ["n[1-65]", "n[1-99999999999]"] {
        assert_eq!(job(&format!("-x {list}")).unwrap_err().option, "exclude");
    }
}

#[test]
fn dependencies_have_slurms_forms() {
    let read = |value: &str| {
        let conditions = dependency::parse(value)?;
        Ok::<_, String>(conditions.list.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    };
    assert_eq!(
        read("afterok:1:2_3,7,aftercorr:4_*").unwrap(),
        "afterok:1 afterok:2_3 afterany:7 aftercorr:4"
    );
    assert_eq!(read("afternotok:100001200003?singleton").unwrap(), "afternotok:12_3");
    for bad in ["afterok", "afterok:", "afterok:x", "after:1+5", "sometime:1", "1,2?3"] {
        assert!(read(bad).is_err(), "{bad}");
    }
}
