# `build` beside this file prepares the files, and their list.
%global _build_id_links none

Name: brickyard
Version: %{release_version}
Release: 1
Summary: Replicated cluster filesystem with a batch scheduler
# The licences after the first two are those of the scripts and icons in the rendered manual.
License: (MIT OR Apache-2.0) AND MIT AND MPL-2.0 AND BSD-3-Clause AND CC-BY-4.0
# The package's libdrmaa.so is off the linker's path.
AutoProv: no
Requires: e2fsprogs, util-linux
Recommends: fuse3, iproute, iproute-tc, /usr/sbin/sendmail
Suggests: pmix, qemu-kvm, qemu-img, edk2-ovmf, nftables, xz, bzip2, unzip, zstd, openssh-clients

%description
Brickyard stores files on the disks of several hosts, and keeps working
when one of them fails. A batch scheduler, failover for services, virtual
machines and monitoring run on it.

The package starts no service. Removing it keeps all data and credentials.

%files -f %{_topdir}/files
%config(noreplace) /etc/needrestart/conf.d/brickyard.conf

# The scripts are those of the Debian package. rpm passes the number of versions that are installed after the step.
%post
if [ "$1" = 1 ]; then set -- configure; else set -- configure older; fi
%include %{_topdir}/postinst

%preun
if [ "$1" = 0 ]; then set -- remove; else set -- upgrade; fi
%include %{_topdir}/prerm

%postun
[ "$1" = 0 ] || exit 0
for step in remove purge; do
set -- "$step"
%include %{_topdir}/postrm
done
