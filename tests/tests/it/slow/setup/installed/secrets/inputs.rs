//! The private inputs, and the commands that copy or log them.

use anyhow::Result;
use brickyard_tests::fresh::Fresh;

use super::Words;

/// An administrator has made the directories beforehand, with the usual mode.
const DIRECTORIES: &str = "
mkdir -p /srv/brickyard/namespace /etc/brickyard /var/lib/brickyard/{agent,alerts} /var/log/brickyard
touch /var/log/brickyard/mnt-brickyard.log
mkdir -p /var/tmp/{backup,backup-of-project,backup-of-cluster,restored,namespace-backup,site,site-backup,site-restored,salvaged} /mnt/{site,second}
echo PUBLIC-local >/var/tmp/PUBLIC-local
";

/// A `systemctl` that first saves what users see in `ps`, which the search of files then finds.
const WATCH_JOIN: &str = r#"
mkdir watch; printf '%s\n' '#!/bin/sh' 'ps -eww -o args | grep "[j]oin byh1-" >>/var/tmp/ps-during-join' 'exec /usr/local/bin/systemctl "$@"' >watch/systemctl
chmod +x watch/systemctl; PATH=/srv/watch:$PATH
"#;

const SHARED: &str = "
cd /mnt/brickyard; brickyard volume create home; brickyard trash keep home --for 30d --min-age 0s
mkdir -m 1777 shared; echo PUBLIC-shared >shared/PUBLIC-shared; setfattr -n user.note -v PUBLIC-attribute shared/PUBLIC-shared
brickyard trash keep shared --for 30d --min-age 0s
";

/// Her home protects most of these files, and their own mode protects the others.
const FILES: &str = "
mkdir -p project/SECRET-directory; cd project
echo SECRET-small >small; yes SECRET-large | head -c 1M >large; touch SECRET-name; ln -s SECRET-target link
setfattr -n user.note -v SECRET-attribute small; echo SECRET-removed >SECRET-removed-name
(umask 077; cd /mnt/brickyard/shared; echo SECRET-by-mode >closed; mkdir own; echo SECRET-in-own >own/SECRET-own-name; cp closed removed)
sync small large .
";

const ENDED_JOBS: &str = r#"
echo 'echo SECRET-ended-script $A' >ended.sh
qsub -sync y -N PUBLIC-ended -m e -v A=SECRET-qsub-ended ended.sh
(umask 077; qsub -sync y -o /mnt/brickyard/shared/output -v A=SECRET-output ended.sh)
qrsh -now n -v A=SECRET-qrsh printenv A
sbatch -W --export=ALL,A=SECRET-sbatch-ended --wrap 'echo SECRET-wrap-ended'
srun --export=ALL,A=SECRET-srun printenv A
srun --export A=SECRET-srun-apart /usr/bin/printenv A
A=SECRET-salloc salloc srun --export=ALL,B=SECRET-step printenv A B
printf '#!/bin/sh\n#SBATCH --export=ALL,A=SECRET-sbatch-directive\nsrun --export=ALL,B=SECRET-batch-step true\n' | sbatch -W
A=SECRET-kept-sbatch sbatch -W --freeze project --retain 1d --wrap 'echo SECRET-kept-script'
A=SECRET-kept-srun srun --freeze project --retain 1d printenv A
qsub -sync y -freeze project -retain 1d -v A=SECRET-kept-qsub ended.sh
brickyard job diff $(brickyard job list | awk 'NR == 2 || NR == 3 { print $1 }') | grep SECRET-kept-srun
sbatch -W --wrap 'touch project/SECRET-name-of-a-jobs-file'
"#;

/// The first job keeps a private directory busy, for `top`.
const LASTING_JOBS: &str = r#"
cat >busy.sh <<'END'
#$ -v B=SECRET-qsub-directive
echo SECRET-script >$TMPDIR/SECRET-scratch-name; echo SECRET-job-output
while sleep 0.2; do echo >project/SECRET-directory/SECRET-busy; done
END
C=SECRET-qsub-all qsub -V -N PUBLIC-running -q all.q@node1 -v A=SECRET-qsub busy.sh PUBLIC-argument
sbatch -w server1 --export=ALL,A=SECRET-sbatch --wrap 'A=SECRET-wrap sleep 900; true'
qsub -sync y -h -v A=SECRET-qsub-waiting busy.sh &>/dev/null </dev/null &
sbatch -W -H --export=ALL,A=SECRET-sbatch-waiting --wrap 'echo SECRET-wrap-waiting' &>/dev/null </dev/null &
srun --begin=now+1hour --export=ALL,A=SECRET-srun-waiting true &>/dev/null </dev/null &
held=$(echo 'echo SECRET-standard-input' | qsub -terse -h -v A=SECRET-held)
qalter -v A=SECRET-qalter $held; qresub $held
"#;

const MACHINES: &str = r#"
echo SECRET-image >disk; truncate -s 1M disk; brickyard image import disk --name laptop-1
(umask 077; cd /mnt/brickyard/shared; echo SECRET-image-by-mode >disk; truncate -s 1M disk; brickyard image import disk --name closed-1)
echo SECRET-image-exported >disk; truncate -s 1M disk; brickyard image import disk --name private-1 --private
brickyard image export private-1 /mnt/brickyard/shared/exported.raw
printf '#cloud-config\npassword: SECRET-user-data\n' >user-data
brickyard vm run private-1 --name PUBLIC-vm --memory 64M --network none --user-data user-data
brickyard vm snapshot PUBLIC-vm first
"#;

const SERVICE: &str = r#"
cd /root; printf '%s\n' 'command = "printenv A; exec sleep 900"' '[environment]' 'A = "SECRET-service"' >PUBLIC-service.toml
brickyard service add PUBLIC-service.toml
sed -i s/SECRET-service/SECRET-service-replaced/ PUBLIC-service.toml; brickyard service add --replace PUBLIC-service.toml
typo=/mnt/brickyard/.cluster/services/typo.toml; printf '%s\n' '[enviroment]' 'A = SECRET-mistyped-service' >$typo
until [ $(stat -c %a $typo) = 600 ]; do sleep 0.1; done
"#;

const HER_COPIES: &str = "
cd project; rm SECRET-removed-name /mnt/brickyard/shared/removed; rm -r /mnt/brickyard/shared/own
brickyard snapshot restore small --from first --to small-old; brickyard trash restore /mnt/brickyard/shared/removed
brickyard clone /mnt/brickyard/shared/closed /mnt/brickyard/shared/closed-clone
";

const ROOTS_COPIES: &str = "
cd /mnt/brickyard; brickyard snapshot create home second; brickyard clone home/ann shared/clone
brickyard backup home /var/tmp/backup; brickyard backup home/ann/project /var/tmp/backup-of-project
brickyard backup .cluster/vms /var/tmp/backup-of-cluster; brickyard restore /var/tmp/backup /var/tmp/restored
brickyard namespace backup /var/tmp/namespace-backup; brickyard check >/dev/null
touch -d '2 hours ago' /srv/brickyard/namespace/last-backup
";

/// A second cluster gets a mirror of the homes, and is then salvaged and restored.
const SECOND_SITE: &str = "
brickyard up --data /var/tmp/site --mount /mnt/site --bricks 1 --replicas 1 --no-scheduler >/root/ready 2>/root/up.log & up=$!
until grep -q ready: /root/ready; do kill -0 $up; sleep 0.1; done
findmnt -n -o OPTIONS /mnt/site | grep nosuid,nodev
mkdir /mnt/site/home; brickyard volume create /mnt/site/home; brickyard mirror /mnt/brickyard/home /mnt/site/home
cp -a /mnt/site/home /var/tmp/mirror-as-it-is
brickyard namespace backup /var/tmp/site-backup --data /var/tmp/site
kill $up; wait $up
brickyard salvage /var/tmp/site/bricks/0 --out /var/tmp/salvaged; grep -rq SECRET-large /var/tmp/salvaged
brickyard namespace restore /var/tmp/site-backup --dir /var/tmp/site-restored
";

/// Builds the cluster. The tokens are given as arguments, and each has a use left.
pub fn install(hosts: &mut Fresh, words: &mut Words) -> Result<()> {
    for name in ["server1", "node1"] {
        hosts.sh(name, &words.fill_in(DIRECTORIES))?;
    }
    hosts.set_up()?;
    let for_host = hosts.sh("server1", "brickyard token host --uses 2")?;
    hosts.sh("node1", &format!("{WATCH_JOIN} brickyard join {for_host}; test -s /var/tmp/ps-during-join"))?;
    let for_mount = hosts.sh("server1", "brickyard token client --uses 2")?;
    hosts.sh("node1", &format!("mount -t brickyard 10.77.0.1:/ /mnt/second -o token={for_mount}"))?;
    // No namespace server has this port, so the command keeps running.
    let for_brick = hosts.sh("server1", "brickyard token brick")?;
    let brick = format!(
        "brickyard brick --dir /var/tmp/brick --listen 10.77.0.2:7100 --join 10.77.0.1:7999 --token={for_brick}"
    );
    let watch = "until grep -q 'cannot join yet' /root/brick.log; do kill -0 $!; sleep 0.1; done
                 ps -ww -o args $! >/var/tmp/ps-of-brick; kill $!";
    hosts.sh("node1", &format!("{brick} 2>/root/brick.log & {watch}"))?;
    words.tokens = vec![for_host, for_mount, for_brick];
    hosts.add_user("ann")?;
    hosts.add_user("bob")
}

pub fn plant_and_copy(hosts: &mut Fresh, words: &Words) -> Result<()> {
    hosts.sh("server1", &words.fill_in(SHARED))?;
    for script in [FILES, ENDED_JOBS, MACHINES, LASTING_JOBS] {
        hosts.sh_as("node1", "ann", &words.fill_in(script))?;
    }
    hosts.sh("server1", &words.fill_in(SERVICE))?;
    hosts.sh("server1", "brickyard snapshot create /mnt/brickyard/home first")?;
    hosts.sh_as("node1", "ann", &words.fill_in(HER_COPIES))?;
    hosts.sh("server1", &words.fill_in(ROOTS_COPIES))?;
    hosts.sh("node1", &words.fill_in(SECOND_SITE))?;
    hosts.until("server1", "ls ~ann/project/*-directory", "-busy")
}
