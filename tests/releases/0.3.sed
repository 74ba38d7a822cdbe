# manual: `--version` lists more features
s/inode-locks, wire-encryption";/inode-locks, wire-encryption, clones, snapshots, checksums, metadata-quotas";/

# manual: A new volume has `checksums`, so older releases refuse it unless `mkfs` gets `--compat`
# The release's independent reader refuses it too. The tests keep the default, with today's reader.
s,"/independent/read_volume.py","/../today/../tests/independent/read_volume.py",
# These tests change the super block with the release's library.
/^fn filled() -> Option<(Volume\|^fn copy_of_a_reserved_volume_works/,/Volume::/{
s/Volume::make("64M")/Volume::with("64M", 1, \&["--compat=0.3", "--lease-ms=3000"])/
}

# manual: `print` lists their items
s/kinds.is_subset(/(\&kinds - \&BTreeSet::from(["checksums"])).is_subset(/

# manual: `archive adopt` on a closed volume recommends a rebuild
/archive adopt/s/REMEDY/"run outrider archive rebuild"/

# manual: must enable its queues, as the protocol requires
/front.set_vring_kick(/a front.set_vring_enable(queue, true).unwrap();

# manual: An export and its connection outlast a reload and a crash
/^ *\(guest\|second\).connect(&\(socket\|sockets\[host\]\|site.path("two.sock")\));/d
s,// The first guest never comes back.*,drop(first);,
s/first.connect(&socket);/let mut first = Guest::on(\&socket);/
s/assert!(\(guest.is_disconnected()\) && \(site.listed("one").is_null()\));/assert!(!\1 \&\& !\2); drop(guest);/

# manual: An export [locks its image]
# That lock is on byte 301.
s/fcntl.lockf(3, 6)' 3>>two/fcntl.lockf(3, 6, 300)' 3>>two/

# manual: `export add` succeeds if the export exists
s,"export add one/image one.sock","export add two/image one.sock",
