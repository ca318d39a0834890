//! An emulated Debian host with systemd and Debian's own kernels, which `guest/build-stock` builds.
//!
//! Its card is on a test's network, which has no route out. Its disk keeps its changes from one boot to the next, and
//! the built image stays as it is.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::guests::built;
use brickyard_tests::hosts::Process;
use brickyard_tests::netns::Host;
use brickyard_tests::run::{Run, last_lines};
use brickyard_tests::wait;

/// Its host name.
pub const NAME: &str = "stock";
/// The deadline of a boot, a shutdown or a command.
pub const LIMIT: Duration = Duration::from_secs(900);
/// The most tries for one boot. Under emulation, Linux 5.10 sometimes stalls before it starts systemd.
const KERNEL_STARTS: u32 = 5;
/// The address that the image has.
const FIRST_ADDRESS: &str = "10.77.0.240";
/// udev costs seconds of each boot, and only a mount by UUID needs it.
const UDEV_UNITS: [&str; 4] =
    ["udevd.service", "udev-trigger.service", "udevd-control.socket", "udevd-kernel.socket"];

/// See the module.
#[derive(Debug)]
pub struct Stock {
    /// The connection that all commands share, because a login costs seconds.
    connection: Option<Process>,
    qemu: Option<Process>,
    host: Host,
    image: PathBuf,
    dir: PathBuf,
    /// The package of the program under test. The guest has it as its second disk.
    package: PathBuf,
    address: &'static str,
    has_data_disk: bool,
}

fn words(line: &str) -> Vec<OsString> {
    line.split_whitespace().map(OsString::from).collect()
}

impl Stock {
    /// A guest on the network of `host`, switched off. Its files are in `dir`.
    pub fn new(host: Host, dir: PathBuf) -> Result<Stock> {
        let image = built(NAME)?;
        let network = format!(
            "ip address flush dev eth0; ip link add br0 type bridge; ip tuntap add tap0 mode tap
             for card in eth0 tap0; do ip link set $card master br0 up; done
             ip address add {}/24 dev br0; ip link set br0 up",
            host.address()
        );
        host.run("sh").args(["-ec", &network]).ok()?;
        let overlay = Run::new("qemu-img").args(["create", "-f", "qcow2", "-F", "raw", "-b"]);
        overlay.arg(image.join("root.raw")).arg(dir.join("disk")).ok()?;
        // Unpacking a compressed package would take minutes under emulation.
        let build = Run::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../dist/debian/build"));
        let build = build.arg(binary()?).arg(&dir).env("DPKG_DEB_COMPRESSOR_TYPE", "none");
        let package = build.limit(LIMIT).ok()?.text().into();
        Ok(Stock {
            connection: None,
            qemu: None,
            host,
            image,
            dir,
            package,
            address: FIRST_ADDRESS,
            has_data_disk: false,
        })
    }

    /// Gives it an empty `/dev/vdc`, and udev.
    pub fn add_data_disk(&mut self) -> Result<()> {
        std::fs::File::create(self.dir.join("data"))?.set_len(4 << 30)?;
        self.has_data_disk = true;
        Ok(())
    }

    /// Gives it another name and address for good, so that a second guest can boot.
    pub fn rename(&mut self, name: &str, address: &'static str) -> Result<()> {
        self.sh(&format!(
            "sed -i 's/{FIRST_ADDRESS}/{address}/; s/{NAME}/{name}/' /etc/hostname /etc/hosts /etc/network/interfaces
             hostname {name}
             echo 1 >/proc/sys/net/ipv4/conf/eth0/promote_secondaries
             ip address add {address}/24 dev eth0"
        ))?;
        self.connection = None;
        self.address = address;
        self.connect()?;
        self.sh(&format!("ip address delete {FIRST_ADDRESS}/24 dev eth0")).map(drop)
    }

    /// Boots Linux `6.1` or `5.10`, and waits until systemd has started its units. Returns the kernel's release.
    pub fn boot(&mut self, linux: &str) -> Result<String> {
        self.switch_on(linux)?;
        self.until_booted(linux)
    }

    /// The first half of [`Stock::boot`], for guests that wait for each other.
    pub fn switch_on(&mut self, linux: &str) -> Result<()> {
        ensure!(self.qemu.is_none(), "the guest runs already");
        let (dir, package, kernel) = (self.dir.display(), self.package.display(), self.image.join(linux));
        let card = self.host.address().to_string().rsplit('.').next().context("no address")?.parse::<u8>()?;
        // The guests with a data disk run in pairs.
        let cores = if self.has_data_disk { 1 } else { 2 };
        // Nehalem has the instructions of x86-64-v2, and no others.
        let mut args = words(&format!(
            "-M q35 -cpu Nehalem -accel tcg -smp {cores} -m 1536 -nodefaults -display none -no-reboot -serial file:{dir}/console \
             -device virtio-rng-pci -netdev tap,id=net,ifname=tap0,script=no,downscript=no \
             -device virtio-net-pci,netdev=net,romfile=,mac=52:54:00:00:00:{card:02x} -drive if=virtio,format=qcow2,cache=unsafe,file={dir}/disk \
             -drive if=virtio,format=raw,readonly=on,file={package}"
        ));
        args.extend(["-kernel".into(), kernel.join("vmlinuz").into()]);
        args.extend(["-initrd".into(), kernel.join("initrd.img").into()]);
        let mut options =
            "console=ttyS0 loglevel=5 systemd.show_status=1 cryptomgr.notests mitigations=off panic=-1 net.ifnames=0".to_owned();
        if self.has_data_disk {
            args.extend(words(&format!("-drive if=virtio,format=raw,cache=unsafe,file={dir}/data")));
        } else {
            options.extend(UDEV_UNITS.map(|unit| format!(" systemd.mask=systemd-{unit}")));
        }
        args.extend(["-append".into(), options.into()]);
        for _ in 0..KERNEL_STARTS {
            if self.start_kernel(args.clone())? {
                return Ok(());
            }
            eprintln!("Linux {linux} has stalled before the start of systemd, and is started again");
            self.cut_power()?;
        }
        bail!("Linux {linux} has stalled in {KERNEL_STARTS} starts")
    }

    /// Starts QEMU, and returns whether the kernel gets as far as systemd. Nothing of Brickyard runs before that.
    fn start_kernel(&mut self, args: Vec<OsString>) -> Result<bool> {
        std::fs::write(self.dir.join("console"), "")?;
        self.qemu.insert(Process::new("qemu", &self.host, Path::new("qemu-system-x86_64"), args)).spawn()?;
        wait::until("the kernel starts systemd", LIMIT, || {
            let qemu = self.qemu.as_mut().context("the guest is off")?;
            if let Some(status) = qemu.try_end()? {
                bail!("QEMU has ended with {status}:\n{}", qemu.log().tail(20));
            }
            let console = self.console()?;
            let has_started = console.contains("Welcome to");
            Ok((has_started || console.contains("detected stalls on CPUs")).then_some(has_started))
        })
    }

    /// The second half.
    pub fn until_booted(&mut self, linux: &str) -> Result<String> {
        self.connect()?;
        let release = self.sh("systemctl start multi-user.target; uname -r")?;
        ensure!(release.starts_with(&format!("{linux}.")), "Linux {release} runs instead of {linux}");
        Ok(release)
    }

    fn connect(&mut self) -> Result<()> {
        let socket = self.dir.join("ssh");
        if socket.exists() {
            std::fs::remove_file(&socket)?;
        }
        let mut args = self.ssh_args();
        args.extend(words(&format!("-M -N -o ConnectionAttempts={}", LIMIT.as_secs())));
        let connection = self.connection.insert(Process::new("ssh", &self.host, Path::new("ssh"), args));
        connection.spawn()?;
        let qemu = self.qemu.as_mut().context("the guest is off")?;
        wait::until_true("the guest accepts a login", LIMIT, || {
            for process in [&mut *qemu, &mut *connection] {
                if let Some(status) = process.try_end()? {
                    bail!("{} has ended with {status}:\n{}", process.name(), process.log().tail(20));
                }
            }
            Ok(socket.exists())
        })
    }

    fn ssh_args(&self) -> Vec<OsString> {
        let mut args = words(&format!(
            "-F none -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=error \
             -o KexAlgorithms=curve25519-sha256 -S {}/ssh root@{} -i",
            self.dir.display(),
            self.address
        ));
        args.push(self.image.join("key").into());
        args
    }

    /// What to put before a line for root's shell in the guest. Without a line, it is an interactive login.
    pub fn enter(&self) -> Vec<OsString> {
        [self.host.enter(), vec!["ssh".into()], self.ssh_args(), vec!["--".into()]].concat()
    }

    /// A script for root's shell, which ends at the first error.
    pub fn script(&self, script: &str) -> Run {
        let enter = self.enter();
        Run::new(&enter[0]).args(&enter[1..]).arg(format!("set -eo pipefail\n{script}")).limit(LIMIT)
    }

    /// The output of a script that has to succeed.
    pub fn sh(&self, script: &str) -> Result<String> {
        Ok(self.script(script).ok()?.text())
    }

    /// A command in the guest that is not started yet. It may outlive its [`Process`].
    pub fn process(&self, command: &str) -> Process {
        Process::entering(command, &self.host, self.enter(), Path::new("exec"), vec![command.into()])
    }

    /// Installs the package of the program under test with dpkg.
    pub fn install(&self) -> Result<()> {
        let size = self.package.metadata()?.len();
        self.sh(&format!(
            "dd if=/dev/vdb of=/dev/shm/brickyard.deb bs=4M count={size} iflag=count_bytes
             dpkg --install /dev/shm/brickyard.deb; rm /dev/shm/brickyard.deb; sync"
        ))
        .map(drop)
    }

    /// Asks systemd for a reboot, and waits until the guest resets. It then stays off.
    pub fn shut_down(&mut self) -> Result<()> {
        self.begin_shutdown()?;
        self.until_off()
    }

    pub fn begin_shutdown(&self) -> Result<()> {
        // 255: the shutdown has closed the connection first.
        self.script("systemctl --no-block start reboot.target").run()?.exited_with(&[0, 255]).map(drop)
    }

    pub fn until_off(&mut self) -> Result<()> {
        let qemu = self.qemu.as_mut().context("the guest is off")?;
        wait::until("the guest resets", LIMIT, || qemu.try_end())?;
        (self.qemu, self.connection) = (None, None);
        Ok(())
    }

    /// Cuts its power. That loses its page cache, but nothing that its disk has got.
    pub fn cut_power(&mut self) -> Result<()> {
        self.qemu.take().context("the guest is off")?.kill9()?;
        self.connection = None;
        Ok(())
    }

    /// What it has written to its serial port since it was last switched on.
    pub fn console(&self) -> Result<String> {
        Ok(String::from_utf8_lossy(&std::fs::read(self.dir.join("console"))?).into_owned())
    }
}

impl Drop for Stock {
    fn drop(&mut self) {
        // A guest that still runs belongs to a test that has failed.
        if self.qemu.is_some() {
            let console = self.console().unwrap_or_else(|error| error.to_string());
            eprintln!("-- the console, last lines:\n{}", last_lines(&console, 60));
        }
    }
}
