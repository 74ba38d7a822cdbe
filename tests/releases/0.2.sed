# manual: Messages about a device without a readable volume recommend `repair -n` first.
/^ *expect(/s/"Outrider volume; -f"/"Outrider volume; ", "-f overwrites"/
/XFS/s/"outrider repair --force"/"outrider repair -n"/
s/"no Outrider volume; outrider mkfs creates one"/"no Outrider volume", "outrider mkfs creates one"/

# manual: accepts a source that is open only for reading
s/\(open(f"{here}\/part", "rb"\)) as source, /\1, 0, opener=lambda at, _: os.open(at, os.O_PATH)) as source, /

# manual: `man DIR` creates a missing directory
s/\["man", "absent"\]/["man", "outrider.1"]/

# manual: `status` shows `all`
/let features = version.trim()/d
s/" {} {features} ", .*/" {} all ", version.split([' ', '-', '\\n']).nth(1).unwrap());/

# manual: `--version` lists `wire-encryption`
s/archive, inode-locks";/archive, inode-locks, wire-encryption";/

# manual: gives its limit back at once, even while a deleted file in it is open
s/("t", \[8, 6\], 2)/("t", [8, 6], 4)/

# manual: `verify -n` marks files with bad copies, and the agent does not release those
/"InvalidObjectState" in bad\["problem"\]/,/is_offline(odd))/{
s/^\( *\)agent = /\1fail([], None)\n&/
s/^\( *\)until(.*/&\n\1fail(["GET"], (403, "InvalidObjectState"))/
}

# manual: connections are encrypted without it too
# A relay then knows a report by its record's header: the magic, and 160 bytes of body.
s/let zeros = \[0; size_of::<FreezeReportRecord>()\];/let zeros = *b"ORnw\\xa0\\0\\0\\0";/

# manual: older releases refuse it unless `mkfs` gets `--compat`
# The function gets its signature of 0.3, with which 0.3.sed passes that option.
s/^    fn with(size: &str, voters: u8, option: \[&str; 2\])/    pub(crate) fn with(size: \&str, voters: u8, option: \&[\&str])/
s/\(Volume::with(size, [a-z0-9]*, \)\[/\1\&[/
