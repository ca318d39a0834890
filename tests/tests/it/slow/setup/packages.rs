//! The Debian package and the RPM of the program under test, as `dpkg-deb` and `rpm` read them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use brickyard_tests::cluster::{Workshop, binary};
use brickyard_tests::run::{self, Run};

/// What Debian 12 and 13 and Ubuntu 22.04 and 24.04 all have under these names, with a version that all of them reach.
const DEBIAN_PACKAGES: [(&str, &str); 4] =
    [("e2fsprogs", "1.46"), ("libc6", "2.34"), ("libgcc-s1", "11"), ("mount", "2.37")];

fn dist(script: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../dist").join(script)
}

fn is_at_most(version: &str, limit: &str) -> Result<bool> {
    let compared = Run::new("dpkg").args(["--compare-versions", version, "le", limit]).run()?;
    Ok(compared.exited_with(&[0, 1])?.success().is_ok())
}

/// The symbol versions of a program depend on the host that has built it.
fn has_libraries_of_debian_12() -> Result<bool> {
    let glibc = Run::new("getconf").arg("GNU_LIBC_VERSION").ok()?.text();
    if glibc != "glibc 2.36" {
        eprintln!("skipped: packages are built on Debian 12, and this host has {glibc}");
    }
    Ok(glibc == "glibc 2.36")
}

/// The files and links that a script lists.
fn listed(script: &str, dir: &Path) -> Result<BTreeSet<String>> {
    Ok(Run::bash(script).cwd(dir).ok()?.text().lines().map(str::to_owned).collect())
}

#[test]
fn both_packages_have_the_same_files_and_need_only_old_libraries() -> Result<()> {
    run::need(&[("dpkg-shlibdeps", "dpkg-dev"), ("rpmbuild", "rpm")])?;
    if !has_libraries_of_debian_12()? {
        return Ok(());
    }
    let workshop = Workshop::new()?;
    let dir = workshop.path();
    // Both scripts refuse a program or a library with newer symbols.
    for script in ["debian/build", "rpm/build"] {
        let build = Run::new(dist(script)).arg(binary()?).arg(dir);
        build.env("DPKG_DEB_COMPRESSOR_TYPE", "none").env("RPM_PAYLOAD", "w.ufdio").ok()?;
    }
    let ask = |script: &str| Run::bash(script).cwd(dir).ok().map(|done| done.text());
    let rpm = "rpm --dbpath \"$PWD/database\" --query --package *.rpm";

    for dependency in ask("dpkg-deb --field *.deb Depends")?.split(", ") {
        let (name, version) = dependency.split_once(" (>= ").unwrap_or((dependency, "0"));
        let known = DEBIAN_PACKAGES.iter().find(|(known, _)| *known == name);
        let is_met = known.map(|(_, limit)| is_at_most(version.trim_end_matches(')'), limit)).transpose()?;
        ensure!(is_met == Some(true), "not every supported release has {dependency}");
    }
    let required = ask(&format!("{rpm} --requires"))?;
    ensure!(required.contains("libc.so.6(GLIBC_2.34)") && required.contains("util-linux"), "{required}");
    ensure!(!ask(&format!("{rpm} --provides"))?.contains("drmaa"));
    let scripts = ask(&format!("{rpm} --scripts"))?;
    for name in ["postinst", "prerm", "postrm"] {
        let script = std::fs::read_to_string(dist("debian").join(name))?;
        ensure!(scripts.contains(script.trim()), "the RPM lacks {name}: {scripts}");
    }

    let in_deb = listed("dpkg-deb --contents *.deb | awk '!/^d/ { print substr($6, 2) }'", dir)?;
    let in_rpm = listed(&format!("{rpm} --list --verbose | awk '!/^d/ {{ print $9 }}'"), dir)?;
    let differences = Vec::from_iter(in_deb.symmetric_difference(&in_rpm));
    ensure!(
        differences
            == [
                "/usr/lib/systemd/system/mlocate-updatedb.service.d/10-brickyard.conf",
                "/usr/share/doc/brickyard/LICENSE-APACHE",
                "/usr/share/doc/brickyard/changelog.gz",
                "/usr/share/lintian/overrides/brickyard",
            ],
        "{differences:?}"
    );
    ensure!(in_rpm.contains("/usr/bin/brickyard") && in_rpm.contains("/usr/lib/brickyard/libdrmaa.so"));
    for script in [&format!("{rpm} --configfiles"), "dpkg-deb --info *.deb conffiles"] {
        ensure!(ask(script)? == "/etc/needrestart/conf.d/brickyard.conf", "{script}");
    }
    Ok(())
}

#[test]
fn a_program_that_needs_more_is_not_packaged() -> Result<()> {
    if !has_libraries_of_debian_12()? {
        return Ok(());
    }
    let workshop = Workshop::new()?;
    let dir = workshop.path();
    std::fs::copy(binary()?.with_file_name("libdrmaa.so"), dir.join("libdrmaa.so"))?;
    for (symbol, library, expected) in [
        ("arc4random", "c", "needs GLIBC_2.36 for arc4random"),
        (
            "_ZNSt18condition_variable4waitERSt11unique_lockISt5mutexE",
            "stdc++",
            "needs the library libstdc++",
        ),
        ("ns_initparse", "resolv", "needs the library libresolv.so.2"),
    ] {
        let source = format!("void {symbol}(void); int main(void) {{ {symbol}(); }}");
        Run::sh(&format!("cc -o program -x c - -l{library}")).cwd(dir).stdin(source).ok()?;
        for script in ["debian/build", "rpm/build"] {
            let refused =
                Run::new(dist(script)).args(["program", "out"]).cwd(dir).run()?.exited_with(&[1])?;
            ensure!(refused.error_text().contains(expected), "{}", refused.error_text());
        }
    }
    ensure!(dir.join("out").read_dir()?.next().is_none());
    Ok(())
}
