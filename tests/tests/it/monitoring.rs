//! The dashboard of `brickyard up`, its passwords, custom metrics of users, and the misuse of `health`.

use anyhow::{Result, ensure};
use brickyard_tests::Run;
use brickyard_tests::cluster::binary;
use brickyard_tests::fleet::ROOT;
use brickyard_tests::guests::{BLANK, Single, as_user};

/// The user `ann` with the password `secret`.
const PASSWORDS: &str = "# users\r\nann:$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW\r\n";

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
    ensure!(page.matches(" MiB").count() == 2, "{page}");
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
