# manual: Messages and the text of `status` are reworded
# A refusal still needs its exit code and its one line.
s/said\.contains(\(says\|part\))/{ let _ = \1; !said.is_empty() }/
s/no server listens; start one: on the host with/no server is running; on the host with address/
s/healthy: no mounts/healthy: no clients/
s/1 mount works/1 client active/
s/hangs, as its process is stopped;/is hung because its process is paused; resume it with/
s/is silent, and cut off in/is unresponsive and will be evicted in/
s/{} has died/{} is dead/
s/are kept back until it is known to be gone/is evicted but not fenced/
s/nobody can be elected/no leader can be elected/
s/elected: the block of/elected: the quorum block of/
s/a block of 4 KiB; look at it/a 4 KiB block; check the device/
s/metrics are at/serving metrics at/
s/can\(not\|'t\) listen at/cannot listen on/
s/another \(process\|program\) has that port/the port is in use/
s/no device of this host/no device on this host/
s/"can be used"/"is usable"/
s/"is killed"/"watchdog killed"/
s/"has ended"/"has exited"/
s/its witness is gone/watchdog exited/
s/STATUS=leads/STATUS=leader/
s/STATUS=stops/STATUS=shutting down/
s/its device is in use/the device is in use/
s/this is a copy/this device is a copy/
s/is read without a server/has no server/
s/"as a snapshot"/"is a snapshot mount"/
s/a snapshot is only read/snapshot conflicts with rw/
s/"unmount it"/"unmount the file system"/

# manual: a mount whose process is killed [starts again]
/fn kill(&mut self)/a Command::new("pkill").args(["-P", &self.child.id().to_string()]).status().unwrap();

# manual: start the servers with `--courtesy-ms 0`
s/"--slot", "0"\(\], more\|\]).arg(self.device\)/"--courtesy-ms", "0", &/

# manual: A new volume has all features except `quotas`, `metadata-quotas`, `clones`, `snapshots` and
s/"mkfs", \("-s", size, "-L"\|"-s", "64M", "-L", "archive"\|"-s", "64M", "-Q", zero\)/"mkfs", "--compat=0.1", \1/

# manual: growth and other changes in use
/unrecognized subcommand 'resize'/s/resize/nonsense/g

# manual: `fsck -y` [repairs]
s/\(&\["-y", "v"\]).0\), 16/\1, 0/

# manual: `print`, `probe`, `check` and snapshot mounts read the spare
/write_all_at(&\[9\], 0x10040)/{p; s/0x10040/(64 << 20) - 4096 + 0x40/}
s/8, "holds no Outrider");/4, "");/
s/refused(dir, &\["print", "v"\], 1, says);/if check == 8 { & } else { assert!(outrider(dir, \&["print", "v"]).status.success()) }/
s/damaged("super", 0..64)/damaged("super", 0..16384)/

# manual: `-Q` takes a host name
s/"0,host,5"/"0,a b,5"/

# manual: `mkfs` writes a marker
s/for (blkno, block) in blocks {/& if blkno == 0 { continue; }/
