//! An administrator issues, lists, renews and revokes credentials, and moves the only namespace server.

use std::io::Write;

use anyhow::{Context, Result, ensure};
use brickyard_tests::classes::Administered;
use brickyard_tests::cluster::binary;
use brickyard_tests::expected::OUTAGE;
use brickyard_tests::fleet::{Fleet, LIMIT};
use brickyard_tests::{HostCluster, Run, Shape, seed, uncached, wait};
use serde_json::Value;

const SHAPE: Shape = Shape { bricks: 1, replicas: 1 };

fn list(cluster: &HostCluster) -> Result<Vec<Value>> {
    let listed: Value =
        serde_json::from_slice(&cluster.admin(&["credential", "list", "--json"])?.ok()?.stdout)?;
    listed["credentials"].as_array().cloned().context("no credentials")
}

fn id_of(cluster: &HostCluster, role: &str) -> Result<String> {
    let found = list(cluster)?.into_iter().find(|credential| credential["role"] == role);
    Ok(found
        .as_ref()
        .and_then(|credential| credential["id"].as_str())
        .context("no such credential")?
        .to_owned())
}

fn refusal(run: Run) -> Result<String> {
    Ok(run.run()?.exited_with(&[1])?.error_text())
}

#[test]
fn restricted_tokens_give_restricted_mounts() -> Result<()> {
    let fleet = Fleet::on(HostCluster::prepare_with_bricks(SHAPE)?, &["standard"])?;
    let (node, servers) = (&fleet.nodes[0], fleet.storage.namespaces());
    node.sh("mkdir /mnt/m; echo public >public; echo secret >secret; chmod 600 secret; sync .")?;
    let mount = |name: &str, dir: &str, flags: &[&str]| -> Result<String> {
        let token = fleet.storage.token("client", flags)?;
        Ok(format!("mount -t brickyard {servers}:{dir} /mnt/m -o cred=/srv/{name}.cred,token={token}"))
    };

    node.sh(&mount("ro", "/work", &["--read-only"])?)?;
    ensure!(node.sh("cat /mnt/m/secret")? == "secret");
    ensure!(node.refusal("touch /mnt/m/new")?.contains("Read-only"));
    ensure!(node.refusal("mount -o remount,rw /mnt/m; touch /mnt/m/new")?.contains("Read-only"));
    node.sh("umount /mnt/m")?;

    let outside =
        node.script(&mount("dir", "/", &["--dir", "/work"])?).run()?.exited_with(&[32])?.error_text();
    ensure!(outside.contains("restricted to a directory"), "{outside}");
    let unused = node.script(&mount("dir", "/work", &["--dir", "/work"])?).ok()?.error_text();
    ensure!(unused.contains("the token is not used"), "{unused}");
    node.sh(
        "cp -a /usr/share/common-licenses /mnt/m/tree; diff -r tree /usr/share/common-licenses; df /mnt/m",
    )?;
    node.sh("cd /mnt/m; exec 3<>open; rm open; echo data >&3; mv tree moved; rm -r moved")?;
    node.sh("umount /mnt/m")?;

    node.sh("mkdir -m 711 unlisted; for name in a b c d; do echo $name >unlisted/$name; done; sync .")?;
    node.sh(&mount("squashed", "/work", &["--no-root"])?)?;
    // The client tries to list a directory in which several lookups miss.
    ensure!(node.sh("cat /mnt/m/unlisted/a /mnt/m/unlisted/b /mnt/m/unlisted/c")? == "a\nb\nc");
    node.sh(
        "ls -l /mnt/m; cp -r /usr/share/common-licenses /mnt/m/tree; diff -r tree /usr/share/common-licenses",
    )?;
    ensure!(node.sh("stat -c %u:%g tree; cat /mnt/m/public")? == "65534:65534\npublic");
    for script in ["cat /mnt/m/secret", "echo more >>/mnt/m/public"] {
        ensure!(node.refusal(script)?.contains("Permission denied"), "{script}");
    }
    for script in ["chmod 644 /mnt/m/secret", "chown 0 /mnt/m/tree", "rm /mnt/m/public"] {
        ensure!(node.refusal(script)?.contains("not permitted"), "{script}");
    }
    node.sh("umount /mnt/m")?;

    let text = fleet.storage.admin(&["credential", "list"])?.ok()?.text();
    ensure!(["read-only", "/work", "no-root", "node0"].iter().all(|word| text.contains(word)), "{text}");
    ensure!(
        refusal(fleet.storage.admin(&["token", "client", "--dir", "/none"])?)?.contains("no such directory")
    );
    ensure!(refusal(fleet.storage.admin(&["token", "brick", "--read-only"])?)?.contains("only for clients"));
    fleet.finish()
}

#[test]
fn credentials_are_renewed_and_revoked_while_the_cluster_runs() -> Result<()> {
    let mut cluster = HostCluster::start(SHAPE)?;
    let file = cluster.mountpoint().join("file");
    std::fs::write(&file, vec![7; 100_000])?;
    let before = list(&cluster)?;
    let roles: Vec<&str> = before.iter().filter_map(|credential| credential["role"].as_str()).collect();
    assert_eq!(roles, ["admin", "namespace", "brick", "client"]);

    // Certificates count whole seconds.
    std::thread::sleep(std::time::Duration::from_secs(1));
    let (home, brickyard) = (cluster.workshop().path().to_owned(), binary()?);
    let files = [
        home.join("namespace/server.cred"),
        cluster.brick_dir(0).join("node/server.cred"),
        home.join("client.cred"),
    ];
    cluster
        .client()
        .run(&brickyard)
        .args(["credential", "renew"])
        .args(files)
        .arg(cluster.admin_credential())
        .ok()?;
    for (old, new) in before.iter().zip(list(&cluster)?) {
        ensure!(old["id"] == new["id"] && old["expires"].as_i64() < new["expires"].as_i64(), "{old} {new}");
    }
    for process in [&cluster.namespace, &cluster.bricks[0], &cluster.mount] {
        wait::until_true(process.name(), LIMIT, || {
            Ok(process.log().lines().iter().any(|line| line.contains("uses the renewed credential")))
        })?;
    }

    for (role, why) in [("admin", "new-admin"), ("namespace", "authority's key"), ("brick", "--force")] {
        ensure!(
            refusal(cluster.admin(&["credential", "revoke", &id_of(&cluster, role)?])?)?.contains(why),
            "{role}"
        );
    }
    let mut log = std::fs::File::create(cluster.mountpoint().join("log"))?;
    log.write_all(b"before").and_then(|()| log.sync_all())?;
    cluster.admin(&["credential", "revoke", &id_of(&cluster, "client")?[..8]])?.ok()?;
    wait::until_true("the mount is refused", LIMIT, || {
        Ok(std::fs::read(&file).is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied))
    })?;
    ensure!(log.write_all(b"after").is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied));
    drop(log);
    cluster.mount.signal(rustix::process::Signal::TERM)?;
    cluster.mount.wait_end()?;
    cluster.allow_log("credential was revoked");
    ensure!(cluster.status()?["sessions"].as_array().is_some_and(Vec::is_empty));
    ensure!(std::fs::read(cluster.add_mount()?.join("file"))?.len() == 100_000);

    let second = home.join("second.cred");
    let credential = || cluster.client().run(&brickyard).arg("credential");
    credential().arg("new-admin").arg(&second).arg("--dir").arg(home.join("namespace")).ok()?;
    credential().arg("revoke").arg(cluster.admin_credential()).arg("--cred").arg(&second).ok()?;
    ensure!(refusal(cluster.admin(&["credential", "list"])?)?.contains("revoked; give --cred"));
    cluster.finish()
}

fn until_listed(cluster: &HostCluster, address: &str) -> Result<()> {
    wait::until_true("the membership has the new address", LIMIT, || {
        Ok(cluster.member_list()?.iter().any(|member| member["endpoint"] == format!("tls://{address}")))
    })
}

#[test]
fn the_only_namespace_server_changes_its_address() -> Result<()> {
    let mut cluster = HostCluster::start(SHAPE)?;
    std::fs::write(cluster.mountpoint().join("file"), vec![7; 100_000])?;
    let (home, brickyard) = (cluster.workshop().path().to_owned(), binary()?);
    let new = format!("{}:7001", cluster.namespace.host().address());
    let host = cluster.client().clone();
    let moving = || {
        host.run(&brickyard)
            .args(["namespace", "move", "--listen", &new, "--dir"])
            .arg(home.join("namespace"))
    };
    refusal(moving())?;
    cluster.stop()?;
    moving().ok()?;
    cluster.namespace.start()?;
    until_listed(&cluster, &new)?;

    // The brick needs the address once.
    let plain = ["brick".into(), "--dir".into(), cluster.brick_dir(0).into_os_string()];
    cluster.bricks[0].add_args(["--join", &new]);
    cluster.bricks[0].start()?;
    cluster.bricks[0].stop()?;
    cluster.bricks[0].set_args(plain.to_vec());
    cluster.bricks[0].start()?;
    let (source, options) = (format!("{new}:/"), format!("cred={}", home.join("client.cred").display()));
    let mountpoint = cluster.mountpoint().to_owned();
    cluster.mount.set_args(vec![
        "mount".into(),
        source.into(),
        mountpoint.clone().into(),
        "-f".into(),
        "-o".into(),
        options.into(),
    ]);
    cluster.mount.start()?;
    ensure!(std::fs::read(mountpoint.join("file"))? == vec![7; 100_000]);
    cluster.check(true)?;
    cluster.finish()
}

/// The other server has no quorum with which it could record the move.
#[test]
fn one_of_two_servers_changes_its_address() -> Result<()> {
    let mut cluster = HostCluster::prepare(SHAPE)?;
    cluster.allow_logs(&[OUTAGE]);
    cluster.add_member(1)?;
    cluster.namespace.stop()?;
    let new = format!("{}:7001", cluster.namespace.host().address());
    let moving = cluster.client().run(binary()?).args(["namespace", "move", "--listen", &new, "--dir"]);
    moving.arg(cluster.workshop().path().join("namespace")).ok()?;
    cluster.namespace.start()?;
    until_listed(&cluster, &new)?;
    cluster.finish()
}

/// The mount needs new grants from a new leader, and then from a server without a quorum. Bricks read the coded
/// file for it.
#[test]
fn restricted_mount_reads_on_without_its_leader() -> Result<()> {
    let mut cluster = HostCluster::prepare(Shape { bricks: 3, ..SHAPE })?;
    (0..2).try_for_each(|number| cluster.add_member(number))?;
    for number in 0..3 {
        cluster.add_brick(number)?;
    }
    cluster.allow_logs(&[OUTAGE]);
    cluster.allow_log("READ-ONLY: most namespace servers are unreachable");
    let trusted = cluster.add_mount()?;
    let data = seed::bytes(1, 0, 100_000);
    for (name, mode) in [("shared", 0o666), ("unread", 0o644), ("secret", 0o600)] {
        let mut file = std::fs::File::create(trusted.join(name))?;
        file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(mode))?;
        file.write_all(&data).and_then(|()| file.sync_all())?;
    }
    cluster.each(&[
        "pool create archive --code 2+1",
        "class create old --pool default --cold archive --after 30d",
    ])?;
    let (old, coded) = (cluster.class_dir(&trusted, "old")?, seed::bytes(2, 0, 1_500_000));
    std::fs::write(old.join("coded"), &coded)?;
    std::fs::File::open(old.join("coded"))?.sync_all()?;
    cluster.json("class apply --cold", Some(&old))?;
    ensure!(cluster.files_by_pool(&old)?.keys().eq(["archive"]));
    let token = cluster.token("client", &["--no-root"])?;
    cluster.start_mount_with(&format!(",token={token},stalereads"))?;
    let dir = cluster.mountpoint().to_owned();
    let is_denied = |name| {
        std::fs::read(dir.join(name)).is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
    };
    ensure!(is_denied("secret"), "the mount is not restricted");

    let mut open = std::fs::File::options().append(true).open(dir.join("shared"))?;
    open.write_all(&data).and_then(|()| open.sync_all())?;
    cluster.leader()?.kill9()?;
    open.write_all(&data).and_then(|()| open.sync_all())?;
    drop(open);
    ensure!(uncached::read(trusted.join("shared"))? == data.repeat(3));
    ensure!(uncached::read(dir.join("shared"))? == data.repeat(3));

    cluster.leader()?.kill9()?;
    wait::until_true("the mount only reads", LIMIT, || {
        Ok(cluster.mount.log().lines().iter().any(|line| line.contains("READ-ONLY")))
    })?;
    ensure!(is_denied("secret"), "root's file is readable");
    ensure!(
        uncached::read(dir.join("unread"))? == data && uncached::read(dir.join("shared"))? == data.repeat(3)
    );
    ensure!(uncached::read(dir.join("old/coded"))? == coded);
    for server in cluster.namespace_processes().into_iter().filter(|server| !server.runs()) {
        server.start()?;
    }
    wait::until_true("the mount writes again", LIMIT, || {
        Ok(std::fs::write(dir.join("shared"), &data).is_ok())
    })?;
    ensure!(uncached::read(trusted.join("shared"))? == data);
    cluster.finish()
}
