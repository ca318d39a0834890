//! What options and directives mean, and how wrong ones are refused.
#![allow(clippy::unwrap_used)]

use super::*;

fn command_line(text: &str) -> Result<(Options, Vec<String>), String> {
    parse(Tool::Submit, text::split(text).unwrap())
}

fn script(text: &str) -> Result<Options, String> {
    directives::read(text.as_bytes(), &Options::default(), "/here")
}

/// The slots and the requests of a script, in short. `/host` marks what counts for each host.
fn gist(text: &str) -> String {
    let options = script(text).unwrap();
    let parallel =
        options.parallel.map(|pe| format!("{} {} {:?} {}", pe.name, pe.range(), pe.per_host, pe.multiple));
    let asked = |asked: &ResourceRequest| {
        format!("{}={}{}", asked.name, asked.value, if asked.per_host { "/host" } else { "" })
    };
    parallel.into_iter().chain(options.hard.iter().map(asked)).collect::<Vec<_>>().join(" ")
}

#[test]
fn the_documented_options_are_understood() {
    let line = "-N x -cwd -j YES -t 2-10:2 -v 'A,B=1,C=a\\,b' -V -h -p -5 -pe mpi 4- -l a=1,b -soft -l 'h=x | y' -q s -hard -q h s.sh a -N";
    let (o, rest) = command_line(line).unwrap();
    assert_eq!(rest, ["s.sh", "a", "-N"]);
    assert_eq!((o.name.as_deref(), o.directory.as_deref(), o.join), (Some("x"), Some("."), Some(true)));
    assert_eq!(
        (o.array.map(|tasks| tasks.range), o.hold, o.all_variables, o.priority),
        (TaskRange::new(2, 10, 2), true, true, Some(-5))
    );
    assert_eq!(
        o.variables.values().map(Option::as_deref).collect::<Vec<_>>(),
        [None, Some("1"), Some("a,b")]
    );
    assert_eq!(
        (o.hard, o.soft),
        (
            vec![ResourceRequest::new("a", 1), ResourceRequest::new("b", true)],
            vec![ResourceRequest::new("h", "x | y")]
        )
    );
    assert_eq!((o.queues.unwrap(), o.soft_queues.unwrap()), (vec!["h".to_owned()], vec!["s".to_owned()]));
    assert_eq!(o.parallel.unwrap().range(), "4-");
}

#[test]
fn wrong_options_are_named_in_one_line() {
    for (bad, word) in [
        ("-zz", "unknown option \"-zz\""),
        ("-CWD", "letter case"),
        ("-N", "-N needs a value"),
        ("-j maybe", "y or n"),
        ("-t 0-3", "valid range"),
        ("-t 5-3", "valid range"),
        ("-t 1-3:0", "valid range"),
        ("-t 1-", "valid range"),
        ("-t 1,2,4", "evenly spaced"),
        ("-t -3", "valid range"),
        ("-t 1-99999999999999999999", "valid range"),
        ("-t 1-75001", "at most 75000"),
        ("-tc x", "takes a number"),
        ("-p 9999", "from -1023 to 1024"),
        ("-v =3", "NAME"),
        ("-S sh", "absolute"),
        ("-pe smp 0", "N or MIN-MAX"),
        ("-pe smp -", "N or MIN-MAX"),
        ("-pe smp 8-2", "N or MIN-MAX"),
        ("-m x", "beasn"),
        ("-M 'a@b>c'", "mail addresses"),
        ("-a 1200", "MMDDhhmm"),
        ("-dl 01011200", "-dl isn't supported"),
        ("-@ /no/such/file", "can't read"),
        ("-o ''", "isn't empty"),
    ] {
        let error = command_line(bad).unwrap_err();
        assert!(error.contains(word) && !error.contains('\n'), "{bad}: {error}");
    }
}

#[test]
fn directives_count_only_at_the_very_beginning_of_a_line_and_near_misses_get_a_warning() {
    let o = script("#$ -N one\n  #$ -N two\n# $ -N three\necho '#$ -N four'\n#$ -A 'a#b' # it's\n#$\n#sbatch -J x\n#PBS -V\n").unwrap();
    assert_eq!((o.name.as_deref(), o.account.as_deref(), o.all_variables), (Some("one"), Some("a#b"), false));
    assert_eq!(
        o.warnings.iter().map(|warning| &warning[..6]).collect::<Vec<_>>(),
        ["line 2", "line 7", "line 8"]
    );
    assert!(
        script("#SBATCH -J x\n#$PROGRAM --flag\n#PBS_HOME=/opt\n")
            .is_ok_and(|o| o.dialect.is_some() && o.warnings.is_empty())
    );
}

#[test]
fn what_cannot_be_honoured_is_refused_by_name_and_line() {
    for (line, cause) in [
        ("#$ -bogus", "-bogus"),
        ("#$ -N “x”", "typographic quote"),
        ("#$ -t 1–5", "not a hyphen"),
        ("#SBATCH —time=5", "not a hyphen"),
        ("#SBATCH --Time=5", "--Time"),
        ("#SBATCH --excl", "--excl "),
        ("#SBATCH --time = 5", "--time"),
        ("#SBATCH --time=1:2:3:4", "--time=1:2:3:4"),
        ("#SBATCH --mem=4 GB", "\"GB\" isn't an option"),
        ("#SBATCH --deadline=noon", "--deadline"),
        ("#SBATCH --dependency=afterburstbuffer:7", "afterburstbuffer"),
        ("#SBATCH --array=1,2,400000", "several arrays"),
        ("#SBATCH -o x%4q", "%q"),
        ("#SBATCH -C [a|b]", "--constraint"),
        ("#PBS -l nodes=1:ppn=2+2", "nodes=1:ppn=2+2"),
        ("#PBS -l mem=2gw", "mem=2gw"),
        ("#PBS -W depend=beforeok:7", "beforeok"),
        ("#PBS -I", "-I"),
    ] {
        let error = script(&format!("#!/bin/sh\n{line}\n")).unwrap_err();
        assert!(error.starts_with("line 2 of the script") && error.contains(cause), "{line}: {error}");
    }
}

#[test]
fn nodes_tasks_and_memory_become_slots_and_requests() {
    for (line, expected) in [
        ("#SBATCH -N1 -n 4 -c2 --mem=2g", "smp 8 None 1 h_vmem=2147483648/host"),
        ("#SBATCH -N 2 --ntasks-per-node=3 --mem-per-cpu 1", "mpi 6 Some(3) 1 h_vmem=1048576"),
        ("#SBATCH -n 8 -c 2 --time=1-2", "mpi 16 None 2 h_rt=93600"),
        ("#SBATCH -N 3 -n 8 -t 90", "mpi 8 None 1 h_rt=5400"),
        ("#SBATCH --gres=gpu:a100:2 --exclus", "excl=true"),
        ("#SBATCH -N 2 -G 4 -L lic:2", "mpi 2 Some(1) 1 lic=2"),
        ("#SBATCH -w n[08-09] -x big", "mpi 2 Some(1) 1 hostname=(n08|n09)&!big"),
        ("#PBS -l nodes=2:ppn=4:ssd,mem=8kb,walltime=5:00", "mpi 8 Some(4) 4 ssd=true h_rt=300 h_vmem=1024"),
        ("#PBS -l select=4:ncpus=2:mem=2kb", "mpi 8 None 2 h_vmem=1024"),
        ("#PBS -l select=2:ncpus=2:ngpus=1 -l place=scatter:excl", "mpi 4 Some(2) 2 excl=true gpu=1/host"),
        ("#PBS -l select=2:ncpus=2:ngpus=1 -l place=pack", "smp 4 None 1 gpu=2/host"),
    ] {
        assert_eq!(gist(line), expected);
    }
}

#[test]
fn output_files_have_the_names_of_their_dialect() {
    for (line, stdout, join) in [
        ("#SBATCH -J x", "slurm-${JOB_ID}.out", Some(true)),
        ("#SBATCH -a 0-9:3 -e e", "slurm-${JOB_ID}_${TASK_ID}.out", Some(false)),
        ("#SBATCH -a 1 -o %3j.%40a.%2t", "${JOB_ID%3}_${TASK_ID}.${TASK_ID%10}.00", Some(true)),
        ("#PBS -N x", "/here/", None),
        ("#PBS -t 1-2 -o login:x.log -joe", "/here/x.log-${TASK_ID}", Some(true)),
        ("#PBS -j eo -e $PBS_JOBID.err", "/here/${JOB_ID}.err", Some(true)),
    ] {
        let options = script(line).unwrap();
        assert_eq!((options.stdout.as_deref(), options.join), (Some(stdout), join), "{line}");
    }
}

#[test]
fn later_options_win_and_clear_drops_the_earlier() {
    let mut o = command_line("-N a -v X=1 -o p -q a").unwrap().0;
    o.merge(command_line("-N b -v Y=2 -q b").unwrap().0);
    assert_eq!((o.name.as_deref(), o.stdout.as_deref(), o.variables.len()), (Some("b"), Some("p"), 2));
    assert_eq!(o.queues.clone().unwrap(), ["b"]);
    o.merge(command_line("-N a -clear -e p").unwrap().0);
    assert!(o.name.is_none() && o.stdout.is_none() && o.stderr.is_some());
}

#[test]
fn a_file_of_options_may_come_from_windows_but_may_not_name_itself() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f");
    std::fs::write(&path, "\u{feff}# mine\r\n-N x # why\r\n\r\n-cwd\r\n").unwrap();
    assert_eq!(command_line(&format!("-@ {}", path.display())).unwrap().0.name.as_deref(), Some("x"));
    std::fs::write(&path, format!("-N x\n-@ {}\n", path.display())).unwrap();
    assert!(command_line(&format!("-@ {}", path.display())).unwrap_err().contains("more than"));
}

#[test]
fn line_ends_are_converted_only_where_they_are_the_files_style() {
    let clean = |bytes: &[u8]| text::clean_script(bytes, &mut Vec::new());
    for saved in [&b"\xef\xbb\xbf#!/bin/sh\na\n"[..], b"#!/bin/sh\r\na\r\n", b"#!/bin/sh\ra\r"] {
        assert_eq!(clean(saved).unwrap(), b"#!/bin/sh\na\n");
    }
    let request = b"nc host 80 <<E\nGET /\r\nE\n";
    assert_eq!(clean(request).unwrap(), request);
    assert!(clean(b"\xff\xfe#\0").unwrap_err().contains("UTF-16"));
}

#[test]
fn quoted_values_of_variables_stay_whole() {
    let values = |options: Options| options.variables.into_values().flatten().collect::<Vec<_>>();
    let of_toil = ["-v", "A=x,B='y z',C='a,b',D=it's"].map(str::to_owned).to_vec();
    assert_eq!(values(parse(Tool::Submit, of_toil).unwrap().0), ["x", "y z", "a,b", "it's"]);
    for line in [
        "#$ -v A=\"x,y\",B=z",
        "#PBS -v \"A='x,y',B=z\"",
        "#PBS -v A=\"'x,y'\",B=z",
        "#SBATCH --export=A=\"'x,y'\",B=z",
    ] {
        assert_eq!(values(script(line).unwrap()), ["x,y", "z"], "{line}");
    }
}

#[test]
fn a_node_list_may_name_some_nodes_and_a_start_may_be_relative() {
    assert_eq!(script("#SBATCH -w node2 -N 2").unwrap().required_hosts.unwrap(), ["node2"]);
    let now_ms = files::clock::now_ms();
    for line in ["#PBS -a 1600", "#SBATCH --begin=tomorrow"] {
        let in_ms = script(line).unwrap().start_ms.unwrap() - now_ms;
        assert!((0..=25 * 3_600_000).contains(&in_ms), "{line}");
    }
}

#[test]
fn a_list_of_tasks_is_a_range_with_gaps() {
    for (list, range, gaps) in [
        ("1,5,9-12", "1-12:1", &[(1, 3), (5, 7)][..]),
        ("30,0,10,10", "0-30:10", &[(2, 2)]),
        ("7", "7-7:1", &[]),
    ] {
        let tasks = values::foreign_tasks(list).unwrap().0;
        assert_eq!(
            (tasks.range.to_string(), Vec::from_iter(tasks.omitted.intervals())),
            (range.into(), gaps.to_vec())
        );
    }
}

#[test]
fn a_job_outlives_no_host() {
    assert!(script("#SBATCH --no-kill -c 4").is_ok_and(|o| o.warnings.is_empty()));
    assert!(script("#SBATCH --no-kill -N 2").unwrap_err().contains("--no-kill"));
}

#[test]
fn scripts_wait_for_outcomes_and_only_pbs_cancels_by_default() {
    for (line, list, cancels) in [
        ("#SBATCH -d afterok:7,afternotok:8_2", "afterok:7 afternotok:8_2", false),
        ("#PBS -W depend=afterany:8[2].server", "afterany:8_2", true),
        ("#SBATCH -d aftercorr:7 --kill-on-invalid-dep=yes", "aftercorr:7", true),
        (
            "#PBS -W depend=afterok:7.server:8[2].server,afternotokarray:9[]",
            "afterok:7 afterok:8_2 afternotok:9",
            true,
        ),
    ] {
        let conditions = script(line).unwrap().conditions.unwrap();
        let shown: Vec<String> = conditions.list.iter().map(ToString::to_string).collect();
        assert_eq!((shown.join(" ").as_str(), conditions.cancels), (list, cancels));
    }
    for line in ["#SBATCH -d afterany:7:8", "#PBS -W depend=afterany:7.server:8[]"] {
        let options = script(line).unwrap();
        assert_eq!((options.after.join(" ").as_str(), options.conditions), ("7 8", None));
    }
}
