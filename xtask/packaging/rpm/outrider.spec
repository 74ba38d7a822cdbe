Name: outrider
Version: @VERSION@
Release: 1
Summary: Cluster file system on one shared block device
License: MIT OR Apache-2.0
Requires: fuse3

# The tree is final: do not strip or compress its files again.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

%description
Outrider lets several hosts mount one coherent file system on a shared block
device. This package contains the program, its helpers for mount(8), mkfs(8)
and fsck(8), manual pages, systemd units for servers and scrubs, and a udev rule
that identifies volumes.

%install
cp --archive '@TREE@/.' %{buildroot}

# There is no removal script: running mounts and servers must not be stopped.
%post
if [ -d /run/systemd/system ]; then systemctl daemon-reload || :; fi
if [ -d /run/systemd/system ]; then systemctl start outrider-scrub.timer 2>/dev/null || :; fi
if [ -d /run/udev ]; then udevadm trigger --subsystem-match=block || :; fi
if [ -e /proc/self/mountinfo ]; then /usr/bin/outrider reload --all || :; fi

%files -f @FILES@
%dir /etc/outrider-replica
%dir /etc/outrider-snapshot
