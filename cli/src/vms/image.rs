//! `brickyard image`.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::{ArgGroup, Args, Subcommand};
use files::units;
use nodes::image::{Built, Source};
use nodes::values::ImageName;
use vm::image::{self, Firmware, Image, Import};

use crate::connect::control_directory::{ControlOptions, print_done};
use crate::term::progress::{Progress, ProgressLine};
use crate::term::show::{Table, plain, print_fields};

/// Options of `brickyard image`.
#[derive(Debug, Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    control: ControlOptions,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Build the next version of a system image for nodes, with this program in it
    ///
    /// It is made from Debian's packages, with this host's release and package sources, or from a reference system.
    Build {
        /// Such as compute; the images are called compute-1, compute-2 and so on
        name: ImageName,
        /// Further Debian packages
        #[arg(long, value_name = "PACKAGE,...", value_delimiter = ',')]
        include: Vec<String>,
        /// The kernel's package
        #[arg(long, value_name = "PACKAGE", default_value = "linux-image-amd64")]
        kernel: String,
        /// Copy the system in this root directory instead
        #[arg(long, value_name = "DIR", conflicts_with_all = ["include", "kernel"])]
        from: Option<PathBuf>,
    },
    /// Copy a disk or an ISO into the repository
    ///
    /// The disk may be raw, qcow2, VMDK, VHD, VHDX or VDI. The file may be an OVA, a tar or zip archive, or compressed
    /// with gzip, bzip2, xz or zstd. The image is private unless all users can read its files and the directories above them.
    Import {
        /// The disk, or - for standard input
        file: PathBuf,
        /// The image's name with a version, such as debian-ext4-12. Later, debian-ext4 selects the newest version
        #[arg(long)]
        name: String,
        /// A kernel to boot directly, for a disk without a boot loader
        #[arg(long, value_name = "FILE")]
        kernel: Option<PathBuf>,
        /// That kernel's initramfs
        #[arg(long, value_name = "FILE", requires = "kernel")]
        initrd: Option<PathBuf>,
        /// That kernel's command line [default: console=ttyS0 root=/dev/vda]
        #[arg(long, value_name = "TEXT", requires = "kernel")]
        append: Option<String>,
        /// The firmware of its guests: bios or uefi [default: uefi if BIOS cannot boot the disk]
        #[arg(long, value_name = "KIND")]
        firmware: Option<Firmware>,
        /// The file to take from an archive or an OVA with several disks
        #[arg(long, value_name = "NAME")]
        member: Option<String>,
        /// The most that a packed or converted disk may hold [default: 256G, by an estimate if the file states no size]
        #[arg(long, value_name = "SIZE", value_parser = units::parse_size)]
        max_size: Option<u64>,
        /// Take the file as a raw disk, whatever it looks like
        #[arg(long, conflicts_with_all = ["member", "max_size"])]
        raw: bool,
        #[command(flatten)]
        access: Access,
    },
    /// Make an image public or private
    #[command(group = ArgGroup::new("choice").args(["public", "private"]).required(true))]
    Set {
        /// The image's full name
        name: String,
        #[command(flatten)]
        access: Access,
    },
    /// Show the images that you can use
    List,
    /// Show an image's size, checksums and origin
    Show { name: String },
    /// Read an image and compare its BLAKE3 checksums
    Verify { name: String },
    /// Copy an image's disk to a new file
    Export {
        name: String,
        /// The file to write [default: NAME.raw, NAME.qcow2 or NAME.iso]
        file: Option<PathBuf>,
        /// Also copy its kernel to this file
        #[arg(long, value_name = "FILE")]
        kernel: Option<PathBuf>,
        /// Also copy its initramfs to this file
        #[arg(long, value_name = "FILE")]
        initrd: Option<PathBuf>,
    },
    /// Create an image from the disk of a stopped VM
    Save {
        vm: String,
        /// The new image's name
        #[arg(long)]
        name: String,
        /// Let other users read and use the image, with all secrets on its disk
        #[arg(long)]
        public: bool,
    },
    /// Delete an image; VMs that were made from it keep their disks
    Delete { name: String },
}

#[derive(Debug, Args)]
struct Access {
    /// Let other users read and use the image, with all secrets on its disk
    #[arg(long, conflicts_with = "private")]
    public: bool,
    /// Keep other users from reading and using the image
    #[arg(long)]
    private: bool,
}

/// Where progress is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shown {
    OnTerminal,
    /// Also in a pipe or a log, once the work has begun.
    Everywhere,
}

/// Shows the progress on standard error, and interrupts the work at SIGINT and SIGTERM.
pub(super) fn with_progress<T, E: Into<anyhow::Error>>(
    work: impl FnOnce(&mut image::Progress<'_>) -> Result<T, E>,
) -> Result<T> {
    with_progress_shown(Shown::Everywhere, work)
}

pub(super) fn with_progress_shown<T, E: Into<anyhow::Error>>(
    place: Shown,
    work: impl FnOnce(&mut image::Progress<'_>) -> Result<T, E>,
) -> Result<T> {
    const PRINT_EVERY: Duration = Duration::from_secs(2);
    let interrupts = files::Interrupts::catch()?;
    let prints_lines = place == Shown::Everywhere && !std::io::stderr().is_terminal();
    let line = ProgressLine::new("progress");
    let (mut begun, mut printed, mut last) = (Instant::now(), Instant::now(), 0);
    let result = work(&mut |done, total| {
        if done < std::mem::replace(&mut last, done) {
            // The next file has begun.
            begun = Instant::now();
        }
        let text = || {
            if total < done || total == 0 {
                units::size(done)
            } else {
                Progress { total, done, elapsed: begun.elapsed() }.to_string()
            }
        };
        line.show_text(text);
        if prints_lines && done > 0 && printed.elapsed() >= PRINT_EVERY {
            printed = Instant::now();
            eprintln!("{}", text());
        }
        !interrupts.take()
    });
    result.map_err(Into::into)
}

/// # Errors
/// The control directory cannot be used, or the command is rejected.
pub fn run(Options { command, control }: Options) -> Result<ExitCode> {
    let root = control.root()?;
    let summary = |image: &Image, done: &str| {
        let line = format!(
            "{}: {done}, {}, {}{}, {}",
            image.name,
            image.description.kind(),
            units::size(image.description.virtual_size),
            if image.description.firmware == Firmware::Uefi { ", UEFI" } else { "" },
            access(image)
        );
        control.print(image, |_| println!("{line}"))
    };
    match command {
        Command::Build { name, include, kernel, from } => {
            let site = crate::node_admin::site(&control)?;
            let built =
                Built::from(&from.map_or(Source::Debian { kernel, packages: include }, Source::Directory))?;
            summary(&with_progress(|progress| built.publish(&site, &name, progress))?, "built")?;
        }
        Command::Import { file, name, kernel, initrd, append, firmware, member, max_size, raw, access } => {
            let file = if file.as_os_str() == "-" { "/dev/stdin".into() } else { file };
            let import = Import {
                name,
                disk: file,
                raw,
                member,
                size_max: max_size,
                firmware,
                kernel,
                initrd,
                append,
                origin: None,
                public: (access.public || access.private).then_some(access.public),
            };
            let image = with_progress(|progress| image::import(&root, &import, progress))?;
            summary(&image, "imported")?;
            if !image.public && !access.private {
                eprintln!(
                    "brickyard: not all users can read the source; to share the image, run `brickyard image set {} --public`",
                    image.name
                );
            }
        }
        Command::Set { name, access } => summary(&image::set_public(&root, &name, access.public)?, "set")?,
        Command::List => {
            let (images, damaged) = image::list(&root)?;
            control.print(&images, |images| table(images))?;
            damaged.iter().for_each(|error| eprintln!("brickyard: {}", plain(&error.to_string())));
        }
        Command::Show { name } => control.print(&Image::find(&root, &name)?, details)?,
        Command::Verify { name } => {
            let image = Image::find(&root, &name)?;
            with_progress(|progress| image.verify(progress))?;
            summary(&image, "intact")?;
        }
        Command::Export { name, file, kernel, initrd } => {
            let image = Image::find(&root, &name)?;
            let file = file.unwrap_or_else(|| format!("{}.{}", image.name, image.description.kind()).into());
            with_progress(|progress| {
                image.export([Some(&file), kernel.as_deref(), initrd.as_deref()], progress)
            })?;
            summary(&image, &format!("exported to {}", file.display()))?;
        }
        Command::Save { vm, name, public } => {
            let client = super::client(&control)?;
            summary(&with_progress(|progress| client.save(&vm, &name, !public, progress))?, "saved")?;
        }
        Command::Delete { name } => {
            // Nodes boot only the administrator's images, which nobody else can delete.
            if root.join("nodes").read_dir().is_ok() {
                nodes::inventory::check_unassigned(&crate::node_admin::site(&control)?, &name)?;
            }
            image::delete(&root, &name)?;
            print_done(&control, "deleted", &[name])?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn access(image: &Image) -> &'static str {
    if image.public { "public" } else { "private" }
}

fn table(images: &[Image]) {
    let mut table = Table::new(&["image", "format", ">size", "owner", "access", "created"]);
    for image @ Image { name, owner, description, .. } in images {
        let (format, size) = (description.kind(), units::size(description.virtual_size));
        table.row([name, &format, &size, owner, access(image), &description.created].map(plain));
    }
    print!("{table}");
}

fn details(image: &Image) {
    let Image { name, owner, description: about, .. } = image;
    let part = |part: &image::Part| format!("{} bytes, BLAKE3 {}", part.size, part.blake3);
    let lines = [
        ("image", Some(name.clone())),
        ("owner", Some(format!("{owner}, {}", access(image)))),
        ("created", Some(about.created.clone())),
        ("origin", Some(about.origin.clone())),
        ("format", Some(format!("{}, {}", about.kind(), units::size(about.virtual_size)))),
        ("firmware", Some(about.firmware.to_string())),
        ("disk", Some(part(&about.disk))),
        ("kernel", about.kernel.as_ref().map(part)),
        ("initrd", about.initrd.as_ref().map(part)),
        ("append", about.append.clone()),
    ];
    print_fields(lines);
}
