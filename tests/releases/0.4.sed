# manual: `--version` lists more features
s/checksums, metadata-quotas";/checksums, metadata-quotas, snapshot-holds";/

# manual: On a full volume with snapshots, overwrites fail only when their reserve is used up
/^fn python(program: &str) -> String/,${
s,\$O snapshot create,head -c 8M /dev/zero >one/ballast; &,
s,^ *fill(&site.volume);,& site.sh("EXHAUST");,
s,^meanwhile(.*>>one/filler.*,&\nmeanwhile("EXHAUST"),
s,EXHAUST,for _ in 1 2 3; do dd if=/dev/zero of=one/ballast bs=4K conv=notrunc || sync one; done,
}

# manual: A new guest gets the file that is at its export's path
/^fn only_a_running_guest_keeps_a_replaced_image/,/^}/{
s/IOERR/Ok(vec![1; 512])/
/deleted or replaced/d
}

# manual: A guest that has lost nothing outlasts an eviction
# This guest does not, because another host changes its image.
/^fn eviction_fails_all_requests_until/,/^}/{
/expect_line("evicted")/a site.sh("touch -m -d tomorrow two/image");
s/"lost"/"blocked"/
}
