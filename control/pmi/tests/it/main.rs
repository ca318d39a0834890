//! Real programs of MPICH, Open MPI and libpmi2 on two hosts. The tests need root, and each has its own network namespace.

#![allow(clippy::unwrap_used)]

mod step;

use std::path::Path;
use std::process::{Command, ExitCode};

use brickyard_pmi::Protocols;
use libtest_mimic::{Arguments, Trial};
use nix::sched::{CloneFlags, unshare};

use crate::step::{Outcome, Step};

const RANKS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/clients/ranks.c");
const WITH_PMI2: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/with_pmi2.c");
const LATE_CLOSE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/late_close.c");
const WITH_LOG: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/with_log.c");
const VERSION_3: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/version_3.c");
const SUM: &str = "sum 6, 2 here, on n0 n0 n1 n1\n";
const WITHOUT_LIBRARY: [(&str, &str); 1] = [("BRICKYARD_PMIX_LIBRARY", "libpmix-missing.so")];

fn succeed(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

/// Makes the program `ranks` with `mpich` or `openmpi`.
fn compile(dir: &Path, library: &str) {
    succeed(Command::new(format!("mpicc.{library}")).args([RANKS, "-o", "ranks"]).current_dir(dir));
}

#[track_caller]
fn assert_prints(outcome: &Outcome, expected: &str) {
    assert!(outcome.code == 0 && outcome.error.is_empty() && outcome.output == expected, "{outcome:?}");
}

#[track_caller]
fn assert_fails(outcome: &Outcome, code: i32, error: &str) {
    assert!(outcome.code == code && outcome.error.contains(error), "{outcome:?}");
}

fn runs_as_one_program(dir: &Path, library: &str, protocols: Protocols, rounds: usize) {
    compile(dir, library);
    let plain = Step::default().run(dir, "exec ./ranks");
    assert_prints(&plain, SUM);
    assert_eq!(plain.rounds, rounds);
    let cyclic = Step { hosts: &[&[1], &[0, 2]], protocols, ..Step::default() };
    assert_prints(&cyclic.run(dir, "exec ./ranks"), "sum 3, 2 here, on n1 n0 n1\n");
    let one_host = Step { hosts: &[&[0, 1]], ..Step::default() }.run(dir, "exec ./ranks");
    assert_prints(&one_host, "sum 1, 2 here, on n0 n0\n");
    assert_eq!(one_host.rounds, 0);
    // Python closes the descriptors that it has inherited.
    let wrapper =
        "python3 -c 'import subprocess; [subprocess.run(\"./ranks\", check=True) for _ in range(2)]'";
    assert_prints(&Step::default().run(dir, wrapper), &SUM.repeat(2));
}

fn mpich_runs_as_one_program(dir: &Path) {
    runs_as_one_program(dir, "mpich", Protocols::Pmi2, 4);
    assert_prints(&Step { variables: &WITHOUT_LIBRARY, ..Step::default() }.run(dir, "./ranks"), SUM);
}

fn open_mpi_runs_as_one_program(dir: &Path) {
    runs_as_one_program(dir, "openmpi", Protocols::Pmix, 3);
    let on_demand = [("OMPI_MCA_pmix_base_async_modex", "1"), ("OMPI_MCA_pmix_base_collect_data", "0")];
    assert_prints(&Step { variables: &on_demand, ..Step::default() }.run(dir, "./ranks"), SUM);
}

/// Rank 1 closes its first connection when rank 0 could be in the first fence of the second program.
fn a_program_waits_for_the_connections_of_the_last_one(dir: &Path) {
    compile(dir, "openmpi");
    succeed(Command::new("cc").args([LATE_CLOSE, "-shared", "-fPIC", "-o", "late.so"]).current_dir(dir));
    let script = "[ $RANK != 1 ] || late=$PWD/late.so; LD_PRELOAD=$late ./ranks && ./ranks";
    assert_prints(&Step::default().run(dir, script), &SUM.repeat(2));
}

fn a_failure_ends_the_step(dir: &Path, library: &str) {
    compile(dir, library);
    let step = Step::default();
    assert_fails(
        &step.run(dir, "./ranks abort; sleep 600"),
        42,
        "task 3 has aborted the MPI program with code 42",
    );
    assert_fails(&step.run(dir, "exec ./ranks crash"), 137, "task 3 has ended before MPI_Finalize");
    assert_fails(&step.run(dir, "[ $RANK != 2 ] || exit 9; ./ranks"), 9, "task 2 has ended before");
    assert_fails(
        &step.run(dir, "[ $RANK != 2 ] || exec timeout 0.5 ./ranks; [ $RANK != 3 ] || sleep 600; ./ranks"),
        124,
        "task 2",
    );
    assert_fails(
        &step.run(dir, "[ $RANK = 0 ] || sleep 600; ./ranks & ./ranks"),
        1,
        "task 0 starts an MPI program",
    );
    let shell = Step { hosts: &[&[0]], ..step }
        .run(dir, "./ranks abort; echo $?; ./ranks crash; echo $?; ./ranks & ./ranks; wait");
    assert_prints(&shell, &format!("42\n137\n{}", "sum 0, 1 here, on n0\n".repeat(2)));
}

fn a_failure_in_mpich_ends_the_step(dir: &Path) {
    a_failure_ends_the_step(dir, "mpich");
}

fn a_failure_in_open_mpi_ends_the_step(dir: &Path) {
    a_failure_ends_the_step(dir, "openmpi");
    assert_eq!(Path::new("/dev/shm").read_dir().unwrap().count(), 0, "killed ranks have left shared memory");
}

fn libpmi2_exchanges_values(dir: &Path) {
    succeed(Command::new("cc").args([WITH_PMI2, "-o", "pmi2", "-lpmi2"]).current_dir(dir));
    let expected =
        ["0/4 v;1 v;0 v;3 v;1", "1/4 v;2 v;0 v;0 v;2", "2/4 v;3 v;2 v;1 v;3", "3/4 v;0 v;2 v;2 v;0"];
    let expected = expected.map(|line| format!("{line} (vector,(0,2,2))\n")).concat();
    for protocols in [Protocols::Any, Protocols::Pmi2] {
        assert_prints(&Step { protocols, ..Step::default() }.run(dir, "./pmi2"), &expected);
    }
}

/// A launcher's daemons are tasks of a step, and its ranks inherit their variables.
fn launchers_run_within_a_task(dir: &Path) {
    let launchers = [
        ("mpich", "mpiexec.hydra -launcher fork"),
        ("openmpi", "mpirun.openmpi --allow-run-as-root --oversubscribe --bind-to none"),
    ];
    for (library, launcher) in launchers {
        compile(dir, library);
        let script = format!("unset ${{!SLURM_*}}; [ $RANK != 0 ] || {launcher} -n 3 ./ranks");
        let outcome = Step::default().run(dir, &script);
        assert_prints(&outcome, "sum 3, 3 here, on n0 n0 n0\n");
        assert_eq!(outcome.messages, 0);
    }
}

fn compile_with_pmix(dir: &Path, arguments: &str) {
    succeed(
        Command::new("sh")
            .args(["-c", &format!("cc {arguments} -Wl,--no-as-needed $(pkg-config --cflags --libs pmix)")])
            .current_dir(dir),
    );
}

fn a_logged_error_reaches_the_output(dir: &Path) {
    compile_with_pmix(dir, &format!("{WITH_LOG} -o log"));
    assert_prints(&Step::default().run(dir, "./log 2>&1"), &"the cause\n".repeat(4));
}

fn libpmix_3_refuses_a_second_program(dir: &Path) {
    compile(dir, "openmpi");
    compile_with_pmix(dir, &format!("{VERSION_3} -shared -fPIC -o old.so"));
    let library = dir.join("old.so").display().to_string();
    let step = Step { variables: &[("BRICKYARD_PMIX_LIBRARY", &library)], ..Step::default() };
    assert_prints(&step.run(dir, "./ranks"), SUM);
    assert_fails(&step.run(dir, "./ranks && ./ranks"), 1, "libpmix 3 serves only one MPI program");
}

fn only_pmix_needs_the_library(dir: &Path) {
    compile(dir, "openmpi");
    let step = Step { variables: &WITHOUT_LIBRARY, ..Step::default() };
    let plain = step.run(dir, "hostname");
    assert_prints(&plain, "n0\nn0\nn1\nn1\n");
    assert_eq!(plain.messages, 0);
    let error =
        "libpmix-missing.so: cannot open shared object file: No such file or directory; install the package";
    assert_fails(&step.run(dir, "./ranks 2>/dev/null; sleep 600"), 1, error);
    assert_fails(&Step { protocols: Protocols::Pmix, ..step }.run(dir, "hostname"), 1, error);
}

fn a_task_has_only_the_variables_of_its_own_step(dir: &Path) {
    let variables =
        &[("PMI_FD", "9"), ("PMIX_SERVER_URI4", "old"), ("MPICH_PMI_VERSION", "1"), ("PMIX_MCA_x", "1")];
    for (protocols, expected) in [
        (Protocols::None, "PMIX_MCA_x\n"),
        (Protocols::Pmi2, "PMIX_MCA_x PMI_FD PMI_JOBID PMI_RANK PMI_SIZE\n"),
    ] {
        assert_prints(
            &Step { hosts: &[&[0]], protocols, variables }.run(dir, "echo ${!PMI*} ${!MPICH*}"),
            expected,
        );
    }
    let plain = Step { hosts: &[&[0]], ..Step::default() };
    assert_prints(&plain.run(dir, "echo $MPICH_PMI_VERSION ${!PMI_*}"), "1 PMI_ID PMI_PORT\n");
}

fn a_bad_request_ends_the_step(dir: &Path) {
    for (lines, error) in [
        ("cmd=initack pmiid=77\\ncmd=init pmi_version=1", "rank 77, which is not on this host"),
        ("cmd=initack pmiid=x", "'pmiid' in a PMI request is no number"),
        ("cmd=barrier_in", "before its initialization"),
        ("cmd=get_maxes\\nmcmd=spawn", "does not serve the PMI request 'spawn'"),
        ("cmd=put value=%70000sx", "more than 65536 bytes"),
    ] {
        let script = format!("exec 3<>/dev/tcp/${{PMI_PORT/://}}; printf '{lines}\\n' >&3; sleep 600");
        assert_fails(&Step::default().run(dir, &script), 1, error);
    }
}

/// The network namespace has two ports. The step's closes the connection, and that of libpmix does not even accept it.
fn another_user_reaches_no_server(dir: &Path) {
    compile(dir, "openmpi");
    let script = r#"
        if [ $RANK = 0 ]; then
          for port in $(ss -Hltn | awk '{ sub(/.*:/, "", $4); print $4 }'); do
            setpriv --reuid 65534 timeout 0.3 bash -c "exec 3<>/dev/tcp/127.0.0.1/$port; echo connected
              echo cmd=get_maxes >&3; read -r answer <&3 && echo \$answer" 2>/dev/null
            echo tried
          done | sort | xargs
        fi
        ./ranks"#;
    let outcome = Step { hosts: &[&[0, 1]], protocols: Protocols::Pmix, ..Step::default() }.run(dir, script);
    assert_prints(&outcome, "connected tried tried\nsum 1, 2 here, on n0 n0\n");
}

fn trial(name: &str, test: fn(&Path)) -> Trial {
    let isolated = move || {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).unwrap();
        let setup = "ip link set lo up && mount --make-rprivate / && mount -t tmpfs tmpfs /dev/shm";
        succeed(Command::new("sh").args(["-c", setup]));
        test(tempfile::tempdir().unwrap().path());
    };
    Trial::test(name, move || std::thread::spawn(isolated).join().map_err(|_| "the test has panicked".into()))
}

macro_rules! trials {
    ($($test:ident),* $(,)?) => { vec![$(trial(stringify!($test), $test)),*] };
}

fn main() -> ExitCode {
    if std::env::args().nth(1).is_some_and(|first| first == brickyard_pmi::NAME) {
        return brickyard_pmi::main();
    }
    let trials = trials![
        mpich_runs_as_one_program,
        open_mpi_runs_as_one_program,
        a_program_waits_for_the_connections_of_the_last_one,
        a_failure_in_mpich_ends_the_step,
        a_failure_in_open_mpi_ends_the_step,
        libpmi2_exchanges_values,
        launchers_run_within_a_task,
        only_pmix_needs_the_library,
        a_logged_error_reaches_the_output,
        libpmix_3_refuses_a_second_program,
        a_task_has_only_the_variables_of_its_own_step,
        a_bad_request_ends_the_step,
        another_user_reaches_no_server,
    ];
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}
