//! The dashboard of `brickyard up`, its pages, passwords and TLS, custom metrics of users, and the misuse of `health`.

use anyhow::{Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::fleet::{LIMIT, Node, ROOT, WORK};
use brickyard_tests::guests::{BLANK, Single, as_user};
use brickyard_tests::{Run, wait};
use rustix::process::Signal;

/// The user `ann` with the password `secret`.
pub(crate) const PASSWORDS: &str =
    "# users\r\nann:$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW\r\n";

/// Waits until a page has all these texts, and returns its text. That has no tags, so markup that a user's name has
/// added is missing from it. Escaped angle brackets are restored.
fn until_text(node: &Node, url: &str, texts: &[&str]) -> Result<String> {
    let script = format!(
        r"curl -s -m 20 '{url}' | sed -E 's/<[^>]*>/ /g; s/&(lt|#60);/</g; s/&(gt|#62);/>/g' | tr -s ' \n' ' '"
    );
    let mut page = String::new();
    for text in texts {
        page = node.until(&script, text)?;
    }
    Ok(page)
}

fn check_job_pages(node: &Node) -> Result<()> {
    let submit = |args: &str| node.sh(&format!("SECRET=hidden-value brickyard sbatch --parsable {args}"));
    let failed = submit("-J '<b>x' --mem 100M --wrap 'exit 3 # hidden-script'")?;
    let held = submit("-H --wrap true")?;
    let array =
        submit("-a 1-4%1 --wrap 'case $SLURM_ARRAY_TASK_ID in 1) ;; 2) exit 5;; *) sleep 900;; esac'")?;
    let [failed, held, array] = [&failed, &held, &array].map(|number| number.trim());
    node.until("brickyard squeue -h -t R", &format!("{array}_3"))?;
    let job = |name: &str, texts: &[&str]| until_text(node, &format!("127.0.0.1:7080/jobs/{name}"), texts);
    let page =
        job(failed, &["State failed", "It exited with status 3", "Name <b>x", "Requested memory 100 MiB"])?;
    ensure!(!page.contains("hidden-"), "{page}");
    job(held, &["State held", "Why it waits", "held by the user"])?;
    let next = submit(&format!("-d afterany:{held} --wrap true"))?;
    let next = next.trim();
    job(next, &["State waiting for another job", "root waiting for another job"])?;
    job(&format!("{array}.3"), &["State running", "Hosts single", "CPU time"])?;
    job(array, &["completed 1 failed 1 running 1 waiting 1", "It exited with status 5", "Why it waits"])?;
    let ended = "127.0.0.1:7080/jobs?state=ended";
    until_text(
        node,
        ended,
        &[&format!("{failed} <b>x root failed"), &format!("{array}.1 wrap root completed")],
    )?;
    node.until(&format!("curl -s '{ended}'"), &format!("href=\"/jobs/{array}.2\""))?;
    until_text(node, &format!("{ended}&user=nobody"), &["No such job has ended."])?;
    for name in ["999", "0", "x", "1.", "99999999999999999999", &format!("{array}.5")] {
        let status =
            node.sh(&format!("curl -s -o /dev/null -w '%{{http_code}}' 127.0.0.1:7080/jobs/{name}"))?;
        ensure!(status == "404", "{name}: {status}");
    }
    node.sh(&format!("brickyard scancel {next} {held} {array}")).map(drop)
}

fn check_volume_pages(node: &Node) -> Result<()> {
    node.sh("touch b; chown nobody b; sync b .")?;
    node.sh(
        "mkdir '<i>v'; brickyard volume create '<i>v'; touch '<i>v/a'; brickyard quota set '<i>v' --files 9",
    )?;
    node.sh("brickyard snapshot create '<i>v' first")?;
    node.sh("brickyard quota set . --each-user --files 70")?;
    let page = until_text(node, "127.0.0.1:7080/volumes", &["Only root may list quotas"])?;
    ensure!(!page.contains("<i>v"), "{page}");
    node.write("/srv/users", PASSWORDS)?;
    let options = "--data /srv/brickyard --listen 127.0.0.1:7081 --passwords /srv/users";
    let mut dashboard = node.machine.process(&format!("dashboard --root {ROOT} {options}"));
    dashboard.start()?;
    let site = "http://ann:secret@127.0.0.1:7081/volumes";
    until_text(node, site, &["/work/<i>v ready 1 off", "/work/<i>v 0 B 1 of 9", "nobody 0 B 1 of 70"])?;
    let root = node.sh(&format!("stat -c %i '{WORK}/<i>v'"))?;
    until_text(node, &format!("{site}/{}", root.trim()), &["Volume /work/<i>v", "first 20", "root manual"])?;
    until_text(node, &format!("{site}/987654321"), &["There is no such volume."])?;
    dashboard.stop()
}

#[test]
fn jobs_volumes_and_quotas_have_pages() -> Result<()> {
    let single = Single::start()?;
    check_job_pages(&single.node)?;
    check_volume_pages(&single.node)?;
    single.node.mount.signal(Signal::STOP)?;
    let page = single.node.machine.run("curl").args(["-s", "-m", "30", "127.0.0.1:7080/jobs/777"]).ok();
    single.node.mount.signal(Signal::CONT)?;
    ensure!(page?.text().contains("The job cannot be read: no answer"));
    Ok(())
}

#[test]
fn tls_is_served_and_a_renewed_certificate_takes_effect() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    node.sh("cd /srv; for name in old new; do openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
             -keyout $name.key -out $name.crt -days 2 -subj /CN=$name -addext subjectAltName=IP:127.0.0.1; done
             cp old.crt used.crt; cp old.key used.key")?;
    let command = |cert: &str, key: &str| {
        format!("dashboard --root {ROOT} --listen 127.0.0.1:7443 --tls-cert /srv/{cert} --tls-key /srv/{key}")
    };
    for (cert, key, said) in [
        ("none.crt", "old.key", "/srv/none.crt"),
        ("old.key", "old.key", "/srv/old.key: it has no certificate"),
        ("old.crt", "old.crt", "/srv/old.crt: it has no unencrypted private key"),
        ("old.crt", "new.key", "the key belongs to another certificate"),
    ] {
        let error = node.refusal(&format!("brickyard {}", command(cert, key)))?;
        ensure!(error.contains(said), "{error}");
    }
    let mut dashboard = node.machine.process(&command("used.crt", "used.key"));
    ensure!(dashboard.start()? == "ready: https://127.0.0.1:7443/");
    let fetch = |name: &str| {
        format!("curl -sS -m 10 --noproxy '*' --cacert /srv/{name}.crt https://127.0.0.1:7443/jobs")
    };
    // The first connection stops in the middle of its handshake.
    let page =
        node.sh(&format!(r"exec 3<>/dev/tcp/127.0.0.1/7443; printf '\026\003' >&3; {}", fetch("old")))?;
    ensure!(page.contains("<h1>Jobs</h1>"), "{page}");
    node.sh(&format!("! {}", fetch("new")))?;
    node.sh("! curl -s -m 10 127.0.0.1:7443/jobs")?;

    node.sh("cp /srv/new.crt /srv/used.crt")?;
    wait::until_true("the dashboard warns", LIMIT, || Ok(dashboard.log().tail(40).contains("stays in use")))?;
    node.sh(&fetch("old"))?;
    node.sh("cp /srv/new.key /srv/used.key")?;
    node.until(&fetch("new"), "<h1>Jobs</h1>")?;
    dashboard.stop()?;
    single.finish()
}

#[test]
fn up_serves_a_dashboard_and_other_addresses_need_a_password() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    node.until("curl -s 127.0.0.1:7080/hosts/single", "Memory used")?;
    node.until("curl -s '127.0.0.1:7080/series?source=host:single&range=600'", "memory_total")?;
    let status = |args: &str| node.sh(&format!("curl -s -o /dev/null -w '%{{http_code}}' {args}"));
    for (args, code) in [
        ("127.0.0.1:7080/hosts/nothing", "404"),
        ("-X POST 127.0.0.1:7080/jobs", "405"),
        ("'127.0.0.1:7080/series?source=cluster&range=1'", "400"),
        ("-H 'Host: elsewhere.example' 127.0.0.1:7080/", "403"),
    ] {
        ensure!(status(args)? == code, "{args}");
    }
    ensure!(
        node.sh("curl -s '127.0.0.1:7080/series?source=host:../../id&range=600'")?
            .contains("is not the name of a host")
    );

    let public = format!("dashboard --root {ROOT} --listen 0.0.0.0:7081");
    ensure!(node.refusal(&format!("brickyard {public}"))?.contains("needs --passwords FILE"));
    ensure!(
        node.refusal(&format!("echo ann:secret >/srv/users; brickyard {public} --passwords /srv/users"))?
            .contains("line 1")
    );
    node.write("/srv/users", PASSWORDS)?;
    ensure!(
        node.refusal(&format!("brickyard {public} --passwords /srv/users --alerts alerts"))?
            .contains("alerts need a local disk")
    );
    let mut dashboard = node.machine.process(&format!("{public} --passwords /srv/users"));
    dashboard.start()?;
    for (user, code) in
        [("", "401"), ("-u ann:wrong", "401"), ("-u bob:secret", "401"), ("-u ann:secret", "200")]
    {
        for path in ["", "metrics", "series?source=cluster&range=600"] {
            ensure!(status(&format!("{user} '127.0.0.1:7081/{path}'"))? == code, "{user} /{path}");
        }
    }
    dashboard.stop()?;

    node.sh(&as_user("nobody", "umask 077; brickyard metric set mine -1.5 --units V"))?;
    node.sh("brickyard metric set fans 3")?;
    for (user, command) in [("nobody", "set fans 0"), ("nobody", "unset fans"), ("daemon", "set mine 0")] {
        ensure!(
            node.refusal(&as_user(user, &format!("brickyard metric {command}")))?
                .contains("belongs to another user"),
            "{command}"
        );
    }
    node.until("brickyard metric list", "-1.50 V")?;
    node.sh(&as_user("nobody", "brickyard metric set replaced 1"))?;
    ensure!(
        !node
            .sh("brickyard metric set replaced 2; brickyard metric unset replaced; brickyard metric list")?
            .contains("replaced")
    );
    node.until("curl -s '127.0.0.1:7080/series?source=host:single&range=600'", "\"mine\":{\"units\":\"V\"")?;
    node.until(
        "brickyard health scheduler",
        "SCHEDULER OK - master on single, 0 jobs running, 0 waiting | problems=0 standbys=0",
    )?;
    single.finish()
}

#[test]
fn vms_and_gpus_are_shown_and_their_failures_are_problems() -> Result<()> {
    let single = Single::start()?;
    let node = &single.node;
    node.import(BLANK)?;
    node.sh("echo '0, 98, 1024, 81920, 71, 250.50, Test <GPU>' >/srv/gpus")?;
    node.sh(
        "printf '#!/bin/sh\ncat /srv/gpus' >/usr/local/bin/nvidia-smi; chmod +x /usr/local/bin/nvidia-smi",
    )?;
    node.sh("brickyard vm run blank --name a --memory 64M --network none")?;
    let page = node.until("curl -s 127.0.0.1:7080/hosts/single", "GPU memory")?;
    ensure!(page.contains("80 GiB") && page.contains("71 °C") && !page.contains("<GPU>"), "{page}");
    node.until(
        &format!("getfattr --only-values -n user.host.status {ROOT}/status/single"),
        "\"a\":{\"cores\":0.",
    )?;
    let page = node.until("curl -s 127.0.0.1:7080/vms", " %")?;
    ensure!(page.matches(" MiB").count() == 2 && page.matches("<progress").count() == 1, "{page}");
    until_text(
        node,
        "127.0.0.1:7080/vms/a",
        &["VM a", "State running", "Memory 64 MiB", "Memory of QEMU", "Owner root"],
    )?;
    node.until("curl -s 127.0.0.1:7080/vms/b", "There is no such VM.")?;
    node.until(
        "brickyard health vms",
        "VMS OK - 1 VM running | problems=0 vms=1 vms_running=1 vms_failed=0",
    )?;

    node.sh(&format!(": >/srv/gpus; kill -KILL {}", node.qemus()?.concat()))?;
    node.until("brickyard health vms", "VMS WARNING - the VM a of root has failed: failed on single")?;
    node.until("curl -s 127.0.0.1:7080/", "VMs failed")?;
    node.until("brickyard health hosts", "gpus_lost on single is 1, above 0")?;
    node.sh("brickyard vm stop a; brickyard health vms")?;
    // A site's own metric keeps a name that is now built in.
    ensure!(
        node.sh("brickyard metric set gpu_memory_used 7 --units MiB; brickyard metric list")?
            .contains("7 MiB")
    );
    single.finish()
}

#[test]
fn files_with_mistakes_are_reported() -> Result<()> {
    let mut single = Single::start()?;
    let node = &mut single.node;
    node.sh(&format!("umask 077; echo \"command = 'sleep 900'\" >{ROOT}/services/secret.toml"))?;
    node.until("brickyard health services", "SERVICES OK - 1 service up")?;
    node.until(
        &as_user("nobody", "brickyard health services"),
        "WARNING - the service secret cannot be checked",
    )?;
    node.sh(&format!("echo 'instnces = 2' >>{ROOT}/services/secret.toml"))?;
    node.until("brickyard health services", "WARNING - the file of the service secret is invalid")?;
    node.sh("brickyard service remove secret")?;

    node.mount.stop()?;
    node.write("/srv/brickyard/alerts/alerts.toml", "enabeld = false")?;
    node.mount.start()?;
    node.until("curl -s -m 5 127.0.0.1:7080/", "The dashboard has ended")?;
    node.until("brickyard alert list --alerts /srv/brickyard/alerts", "enabeld")?;
    node.mount.stop()
}

#[test]
fn a_health_check_that_cannot_be_made_is_unknown() -> Result<()> {
    for (args, code, said) in [
        ("storage", 3, "UNKNOWN - this check needs a credential"),
        ("disks", 3, "UNKNOWN - "),
        ("namespace --cred /nonexistent", 3, "/nonexistent"),
        ("hosts --root /nonexistent", 2, "HOSTS CRITICAL - the control directory cannot be read"),
    ] {
        let line =
            Run::new(binary()?).arg("health").args(args.split(' ')).run()?.exited_with(&[code])?.text();
        ensure!(line.contains(said) && line.lines().count() == 1, "{args}: {line}");
    }
    Ok(())
}
