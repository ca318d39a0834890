//! `libdrmaa.so` under a C program, `tests/drmaa.c`, which has the checks.

use std::path::PathBuf;
use std::process::Command;

use crate::cluster::{Cluster, Said, eventually, exe};

pub const TESTS: &[(&str, fn())] = &[
    ("drmaa::a_c_program_runs_controls_and_awaits_jobs", a_c_program_runs_controls_and_awaits_jobs),
    ("drmaa::the_library_has_every_function_of_its_header", the_library_has_every_function_of_its_header),
];

const HEADER: &str = include_str!("../../../drmaa/drmaa.h");

/// `./dev test` builds it into a directory above this program.
fn library() -> PathBuf {
    let built = || exe().ancestors().map(|dir| dir.join("libdrmaa.so")).find(|path| path.exists());
    std::env::var_os("DRMAA_LIBRARY_PATH")
        .map(PathBuf::from)
        .or_else(built)
        .expect("run `cargo build -p brickyard-drmaa`")
}

/// Compiles a program, and links it with the library.
fn compile(c: &Cluster, source: &str) -> PathBuf {
    c.script("drmaa.h", HEADER);
    let mut cc = Command::new("cc");
    cc.args(["-Wall", "-Wextra", "-Werror", "-pthread", "-o", "client", &c.script("client.c", source)]);
    let said = Said::from(cc.arg(library()).current_dir(c.work()).output().unwrap());
    assert_eq!(said.code, 0, "{}", said.err);
    c.file("client")
}

fn a_c_program_runs_controls_and_awaits_jobs() {
    let c = Cluster::stock(4);
    let categories = c.root().join("config/job_categories");
    std::fs::create_dir(&categories).unwrap();
    std::fs::write(categories.join("wide"), "# two slots\n-pe smp 2\n").unwrap();
    // The library refuses a job that no host could run.
    eventually("the host is known", || c.root().join("status/node1").exists().then_some(()));
    let mut client = Command::new(compile(&c, include_str!("../drmaa.c")));
    client.args([c.root(), c.work()]).env("BRICKYARD_PROGRAM", exe()).env_remove("BRICKYARD_ROOT");
    let said = Said::from(client.output().unwrap());
    assert_eq!((said.code, said.out.as_str()), (0, "passed\n"), "{}\n{}", said.err, c.logs());
}

fn the_library_has_every_function_of_its_header() {
    let declared = HEADER.lines().filter_map(|line| line.split_once('(')?.0.rsplit([' ', '*']).next());
    let names: Vec<&str> = declared.filter(|name| name.starts_with("drmaa_")).collect();
    assert_eq!(names.len(), 36);
    let uses: String = names.iter().map(|name| format!("(void (*)(void)){name}, ")).collect();
    compile(
        &Cluster::new(1),
        &format!("#include \"drmaa.h\"\nvoid (*all[])(void) = {{{uses}}};\nint main(void) {{ return 0; }}\n"),
    );
}
